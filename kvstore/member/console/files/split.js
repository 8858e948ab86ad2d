// Sets, changes and ends the traffic split of a service. kvstore/shared/shares.py defines the key.

import { ask, h } from "./dom.js";
import { ROOT } from "./instances.js";
import { bytes } from "./store.js";

/** Returns the tags that a split can refer to. `share` is the current split, {tag, percent, modified}, or undefined. */
export function splitTags(instances, share) {
  const tags = instances.filter((one) => one.state !== "gone").flatMap((one) => one.tags);
  return [...new Set(share ? [share.tag, ...tags] : tags)].sort();
}

/** Renders the current split and its buttons. current() returns the service's instances when a button is clicked. */
export function drawSplit(store, service, share, current) {
  const button = (label, action) =>
    h("button", { class: "small", onclick: () => action(store, service, share, current()) }, label);
  if (!share) return [button("Split traffic…", change)];
  return [
    h("span", {}, h("span", { class: "muted" }, "Traffic split "), `${share.percent}% for ${share.tag}`),
    button("Change split…", change),
    button("End split…", end),
  ];
}

function change(store, service, share, instances) {
  const options = splitTags(instances, share);
  return ask({
    title: `Split the traffic of ${service}`,
    text: "Instances with the tag receive this percentage of the requests, and all other instances receive the rest. While only one side has a ready instance, that side receives all requests.",
    fields: [
      { name: "tag", label: "Tag", type: "select", options, value: share?.tag ?? options.at(-1) },
      { name: "percent", label: "Percentage", value: String(share?.percent ?? 10), required: true },
    ],
    children: exclusionWarning(share, instances, "If you change the split, they may receive requests again."),
    action: "Apply",
    submit: async ({ tag, percent: typed }) => {
      const percent = Number(/^\s*(\d+(?:\.\d+)?)\s*%?\s*$/.exec(typed)?.[1]);
      if (!(percent <= 100)) throw new Error(`"${typed}" is not a percentage: expected a number from 0 to 100.`);
      const value = JSON.stringify({ version: 1, tag, percent, since: new Date().toISOString() });
      await store.put(key(service), value, { ifRevision: share?.modified ?? 0 });
    },
  });
}

function end(store, service, share, instances) {
  return ask({
    title: `End the traffic split of ${service}?`,
    text: "Requests will be distributed by instance weight only.",
    children: exclusionWarning(share, instances, "They will receive requests again."),
    action: "End split",
    submit: () => store.delete({ key: key(service) }, { ifRevision: share.modified }),
  });
}

/** Warns if the split withholds all requests from some instances, which is how a version is rolled back. */
function exclusionWarning(share, instances, consequence) {
  const percent = (one) => (one.tags.includes(share.tag) ? share.percent : 100 - share.percent);
  if (!share || !instances.some((one) => one.state !== "gone" && percent(one) === 0)) return [];
  const which = `${share.percent ? "without" : "with"} the tag ${share.tag}`;
  const text = `Instances ${which} are excluded from traffic. ${consequence} Stop or drain them first if that version was rolled back.`;
  return [h("p", { class: "notice warn" }, text)];
}

function key(service) {
  return bytes(`${ROOT}${service}/.share`);
}
