// Compares the versions of a service: their instances, why any are not ready, and their percentage of the traffic.

import { h, number } from "./dom.js";
import { STATES } from "./instances.js";

const MOST = 6; // with more groups than this, the tags probably do not denote versions
const REASONS = 3;

/** Groups a service's instances by their distinguishing tags: [{name, all, ready, percent}], highest percentage first, or
 *  [] if no tag distinguishes them. `share` is the traffic split, {tag, percent}, or undefined. */
export function versionsOf(instances, share) {
  const there = instances.filter((one) => one.state !== "gone" && one.state !== "absent");
  const common = (there[0]?.tags ?? []).filter((tag) => there.every((one) => one.tags.includes(tag)));
  const groups = new Map();
  const weightOf = { true: 0, false: 0 }; // total weight of routed instances, by whether they have the split's tag
  const group = (tags) => {
    const name = tags.filter((tag) => !common.includes(tag)).join(" ") || "no tag";
    if (!groups.has(name)) groups.set(name, { name, all: [], ready: 0, weight: 0, isShared: tags.includes(share?.tag) });
    return groups.get(name);
  };
  for (const one of there) {
    const its = group(one.tags);
    its.all.push(one);
    if (one.state !== "ready") continue;
    its.ready += 1;
    its.weight += one.weight;
    weightOf[its.isShared] += one.weight;
  }
  if (share && there.length && ![...groups.values()].some((each) => each.isShared)) group([share.tag]);
  const isSplit = share && weightOf.true && weightOf.false;
  const total = weightOf.true + weightOf.false;
  for (const each of groups.values()) {
    const part = each.isShared ? share?.percent : 100 - share?.percent;
    each.percent = isSplit ? (part * each.weight) / weightOf[each.isShared] : total && (100 * each.weight) / total;
  }
  const found = [...groups.values()].sort((one, other) => other.percent - one.percent);
  return found.length > 1 && found.length <= MOST ? found : [];
}

/** Renders the versions. choose(name) is called when the user clicks one. */
export function drawVersions(found, choose) {
  return found.map((version) => {
    const unready = version.all.filter((one) => one.state !== "ready");
    const percent = `${number(Math.round(10 * version.percent) / 10)}%`;
    return h(
      "button",
      { class: "release", onclick: () => choose(version.name), title: `Show the instances of ${version.name}` },
      h("b", {}, version.name),
      h("span", { class: "release-share" }, percent, h("small", {}, " of requests")),
      h("span", { class: "bar" }, h("i", { style: { width: `${version.percent}%` } })),
      h("small", {}, `${number(version.ready)} of ${number(version.all.length)} ready`),
      unready
        .slice(0, REASONS)
        .map((one) =>
          h(
            "small",
            { class: "release-reason", "data-state": STATES[one.state] ?? "" },
            `${one.id} ${one.state}${one.answer && one.state !== "draining" ? `: ${one.answer}` : ""}`,
          ),
        ),
      unready.length > REASONS && h("small", {}, `and ${number(unready.length - REASONS)} more`),
    );
  });
}
