// Renders the tags of an instance so that a narrow cell shows what distinguishes it from the others of its service.

import { h } from "./dom.js";

const STEM_MIN = 6; // a shorter common beginning is not worth shortening

/** Returns a Map of tag -> {isCommon, stem} for the instances of one service. `isCommon` tells whether all of them have
 *  the tag, and `stem` is the length of the beginning that it shares with another tag. */
export function compareTags(instances) {
  const counts = new Map();
  for (const one of instances) for (const tag of new Set(one.tags)) counts.set(tag, (counts.get(tag) ?? 0) + 1);
  const tags = [...counts.keys()].sort();
  return new Map(
    tags.map((tag, at) => [
      tag,
      {
        isCommon: counts.get(tag) === instances.length,
        stem: Math.max(sharedLength(tag, tags[at - 1] ?? ""), sharedLength(tag, tags[at + 1] ?? "")),
      },
    ]),
  );
}

/** Renders tags, those that other instances lack first. `compared` is the result of compareTags(). */
export function drawTags(tags, compared = new Map()) {
  const isCommon = (tag) => Number(compared.get(tag)?.isCommon ?? false);
  const drawn = tags
    .toSorted((one, other) => isCommon(one) - isCommon(other))
    .map((tag) => {
      const stem = compared.get(tag)?.stem ?? 0;
      if (stem < STEM_MIN) return h("span", { class: "tag" }, h("span", {}, tag));
      return h("span", { class: "tag" }, h("span", { class: "tag-stem" }, tag.slice(0, stem)), h("span", {}, tag.slice(stem)));
    });
  return h("span", { class: "tags", title: tags.join(", ") }, drawn);
}

/** Returns the length of the common beginning, without the last two characters, which give the difference a context. */
function sharedLength(tag, other) {
  const [ours, theirs] = [[...tag], [...other]];
  let length = 0;
  while (length < ours.length && ours[length] === theirs[length]) length += 1;
  return ours.slice(0, Math.max(0, length - 2)).join("").length;
}
