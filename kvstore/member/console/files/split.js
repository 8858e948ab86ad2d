// Sets, changes and ends the traffic split of a service. kvstore/catalog/shares.py defines the key.
//
// The functions take {store, service, split, instances, check}. `split` is as in route-report.js, instances() returns
// the service's current instances, and check() is the result of RouteReport.checker().

import { ask, h, show } from "./dom.js";
import { ROOT } from "./instances.js";
import { ABORTED, bytes } from "./store.js";

/** Returns the tags that a split can refer to. */
export function splitTags(instances, split) {
  const tags = instances.filter((one) => one.state !== "gone").flatMap((one) => one.tags);
  return [...new Set(split.tag === undefined ? tags : [split.tag, ...tags])].sort();
}

export function splitKey(service) {
  return bytes(`${ROOT}${service}/.share`);
}

/** Renders the current split, and its buttons if the user may change it. */
export function drawSplit(subject, { hasTags, mayChange }) {
  const { split } = subject;
  const button = (label, action) => mayChange && h("button", { class: "small", onclick: () => action(subject) }, label);
  if (!split.revision) return [hasTags && button("Split traffic…", change)];
  return [
    h("span", {}, h("span", { class: "muted" }, "Traffic split "), inWords(split)),
    hasTags && button("Change split…", change),
    button("End split…", end),
  ];
}

function inWords({ revision, tag, percent, problem }) {
  if (!revision) return "none";
  return problem ? `invalid, and ignored by routers (${problem})` : `${percent}% for ${tag}`;
}

function change({ store, service, split, instances, check }) {
  const options = splitTags(instances(), split);
  const review = new Review(split, "If you change the split, they may receive requests again.");
  return ask({
    title: `Split the traffic of ${service}`,
    text: "Instances with the tag receive this percentage of the requests, and all other instances receive the rest. While only one side has a ready instance, that side receives all requests.",
    fields: [
      { name: "tag", label: "Tag", type: "select", options, value: split.tag ?? options.at(-1) },
      { name: "percent", label: "Percentage", value: String(split.percent ?? 10), required: true },
    ],
    children: [review.element],
    action: "Apply",
    submit: async ({ tag, percent: typed }) => {
      const percent = Number(/^\s*(\d+(?:\.\d+)?)\s*%?\s*$/.exec(typed)?.[1]);
      if (!(percent <= 100)) throw new Error(`"${typed}" is not a percentage: expected a number from 0 to 100.`);
      const value = JSON.stringify({ version: 1, tag, percent, since: new Date().toISOString() });
      const { refusal, split: present } = await check({ tag, percent });
      if (present.revision !== review.revision) throw review.outdated(present);
      if (refusal) throw new Error(`The split was not changed: ${refusal}.`);
      await review.guard(store.put(splitKey(service), value, { ifRevision: review.revision }), check);
    },
  });
}

function end({ store, service, split, check }) {
  const review = new Review(split, "They will receive requests again.");
  return ask({
    title: `End the traffic split of ${service}?`,
    text: "Requests will be distributed by instance weight only.",
    children: [review.element],
    action: "End split",
    submit: () => review.guard(store.delete({ key: splitKey(service) }, { ifRevision: review.revision }), check),
  });
}

/** The split that a dialog shows. A write is guarded by its revision. */
class Review {
  element = h("div", { class: "notices" });
  #consequence;

  constructor(split, consequence) {
    this.#consequence = consequence;
    this.#show(split);
  }

  /** Shows a newer split, and returns the error for the write that has not seen it. */
  outdated(split) {
    this.#show(split);
    return new Error(
      `Another client has changed the split, which is now ${inWords(split)}. Nothing was written. Try again to replace it.`,
    );
  }

  /** Waits for a guarded write. If the split has changed, shows the new one and throws. */
  async guard(write, check) {
    try {
      await write;
    } catch (error) {
      throw error.code === ABORTED ? this.outdated((await check()).split) : error;
    }
  }

  #show(split) {
    this.revision = split.revision;
    show(this.element, this.#exclusionWarning(split));
  }

  /** Warns if the split withholds all requests from some instances, which is how a version is rolled back. */
  #exclusionWarning({ tag, percent, excludes }) {
    if (!excludes) return null;
    const which = `${percent ? "without" : "with"} the tag ${tag}`;
    const text = `Instances ${which} are excluded from traffic. ${this.#consequence} Stop or drain them first if that version was rolled back.`;
    return h("p", { class: "notice warn" }, text);
  }
}
