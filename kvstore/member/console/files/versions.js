// Groups the instances of a service into versions by their tags, and renders each version's part of the requests.

import { h, number } from "./dom.js";
import { STATES } from "./instances.js";

const MOST = 6; // with more groups than this, the tags probably do not denote versions
const REASONS = 3;

/** Returns the versions of a service as [{name, all}], or [] if there is nothing to compare. `splitTag` is the tag of
 *  its traffic split, if it has one. That tag always has a version, even without instances. */
export function versionsOf(instances, splitTag) {
  const there = instances.filter((one) => one.state !== "gone" && one.state !== "absent");
  if (!there.length) return [];
  const common = there[0].tags.filter((tag) => there.every((one) => one.tags.includes(tag)));
  const nameOf = ({ tags }) => {
    const own = tags.filter((tag) => !common.includes(tag));
    return (own.length ? own : tags).toSorted().join(" ") || "no tag";
  };
  let groups = Map.groupBy(there, nameOf);
  if (splitTag === undefined) return groups.size > 1 && groups.size <= MOST ? listed(groups) : [];
  const hasTag = (one) => one.tags.includes(splitTag);
  if (groups.size > MOST) groups = Map.groupBy(there, (one) => (hasTag(one) ? splitTag : `not ${splitTag}`));
  return [...listed(groups), ...(there.some(hasTag) ? [] : [{ name: splitTag, all: [] }])];
}

function listed(groups) {
  return [...groups].map(([name, all]) => ({ name, all }));
}

/** Returns what the cards of the versions show, highest percentage first. `fractions` has the part of the requests that
 *  each instance receives, by ID, or is null if that is unknown. */
export function summaries(versions, fractions) {
  const fractionOf = ({ id }) => (Object.hasOwn(fractions, id) ? fractions[id] : 0);
  return versions
    .map(({ name, all }) => {
      const unready = all.filter((one) => one.state !== "ready");
      return {
        name,
        percent: fractions && 100 * all.reduce((sum, one) => sum + fractionOf(one), 0),
        count: all.length,
        unreadyCount: unready.length,
        reasons: unready.slice(0, REASONS).map(({ id, state, answer }) => ({ id, state, answer })),
      };
    })
    .sort((one, other) => other.percent - one.percent);
}

/** Formats a percentage as kvctl does. Weights are integers, so a split of 10% gives 9.86%, which is shown as 10%. */
function rounded(percent) {
  return `${Number(percent.toFixed(percent >= 1 && percent <= 99 ? 0 : 2))}%`;
}

/** Renders summaries(). `chosen` is the name of the selected version, and choose(name) is called after a click. */
export function drawVersions(found, { chosen, choose }) {
  return found.map(({ name, percent, count, unreadyCount, reasons }) =>
    h(
      "button",
      {
        class: "release",
        "aria-pressed": String(name === chosen),
        onclick: () => choose(name),
        title: `Show the instances of ${name}`,
      },
      h(
        "span",
        { class: "release-head" },
        h("b", {}, name),
        percent !== null &&
          h("span", { class: "release-share" }, rounded(percent), h("small", {}, " of requests")),
      ),
      percent !== null && h("span", { class: "bar" }, h("i", { style: { width: `${percent}%` } })),
      h("small", {}, `${number(count - unreadyCount)} of ${number(count)} ready`),
      reasons.map(({ id, state, answer }) =>
        h(
          "small",
          { class: "release-reason", "data-state": STATES[state] ?? "" },
          `${id} ${state}${answer && state !== "draining" ? `: ${answer}` : ""}`,
        ),
      ),
      unreadyCount > REASONS && h("small", {}, `and ${number(unreadyCount - REASONS)} more`),
    ),
  );
}
