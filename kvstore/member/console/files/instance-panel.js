// The panel with the details of one instance, and the actions that drain it.

import { ago, ask, duration, h, redraw, sheet, toast } from "./dom.js";
import { drainKey, STATES } from "./instances.js";
import { privateMark } from "./routes.js";

const DRAINS = { "until I end it": 0, "for 10 minutes": 600, "for 1 hour": 3600, "for 1 day": 86400 };

/** Returns the action that the user can take on an instance: drain, endDrain or null. */
export function actionFor(one, permissions) {
  if (!permissions.mayWrite(drainKey(one))) return null;
  if (one.drained) return endDrain;
  return one.state === "gone" || one.state === "unreadable" ? null : drain;
}

function drain(store, one) {
  return ask({
    title: `Drain ${one.service}/${one.id}?`,
    text: "The instance gets no new requests and finishes those in progress. The drain persists if the instance restarts.",
    fields: [{ name: "end", label: "Drain it", type: "select", options: Object.keys(DRAINS) }],
    action: "Drain",
    submit: ({ end }) =>
      store.put(drainKey(one), JSON.stringify({ version: 1, since: new Date().toISOString() }), { ttl: DRAINS[end] }),
  });
}

function endDrain(store, one) {
  return store.delete({ key: drainKey(one) }).catch(toast);
}

/** Opens the panel of an instance. Returns a function that shows the instance's current state. */
export function openPanel({ store, permissions, instances }, { key, service, id }) {
  const body = h("div", { class: "sheet-content" });
  const close = sheet(`${service}/${id}`, body);
  const update = () => {
    if (!body.isConnected) return;
    const one = instances.all.get(key) ?? { key, service, id, state: "gone", tags: [] };
    const action = actionFor(one, permissions);
    const act = () => {
      close();
      action(store, one);
    };
    redraw(body, [one, Boolean(action)], () => [
      details(one, close),
      action &&
        h(
          "div",
          { class: "actions" },
          h("button", { class: one.drained ? "primary" : "", onclick: act }, one.drained ? "End the drain" : "Drain…"),
        ),
    ]);
  };
  update();
  return update;
}

function details(one, close) {
  const fact = (name, value) => (value || value === 0 ? [h("dt", {}, name), h("dd", {}, value)] : []);
  const isGone = one.state === "gone" || one.state === "absent";
  return [
    h("p", {}, badge(one.state), since(one) && h("span", { class: "muted" }, " for ", ago(since(one)))),
    isGone && h("p", { class: "notice", role: "status" }, "This instance is gone: it is no longer announced."),
    one.problem && h("p", { class: "notice bad" }, one.problem),
    !isGone &&
      one.heldUntil > Date.now() &&
      h(
        "p",
        { class: "notice warn" },
        `The instance is flapping and stays withdrawn for another ${duration(one.heldUntil - Date.now())}.`,
      ),
    h(
      "dl",
      { class: "facts" },
      fact("Address", one.address && h("code", {}, one.address)),
      fact("Protocol", one.protocol),
      fact("Weight", one.weight),
      fact("Zone", one.zone),
      fact("Tags", one.tags.join(", ")),
      fact("Routes", one.routes?.join(", ")),
      fact("Access", one.access && privateMark(`private (${one.access})`)),
      fact("Container", one.name),
      fact("Host", one.host),
      fact("Check", one.check),
      fact(one.reported === "ready" ? "Result when it became ready" : "Result", !isGone && one.answer),
      fact("Key", h("a", { href: `#/keys/key/${encodeURIComponent(one.key)}`, onclick: close }, h("code", {}, one.key))),
    ),
  ];
}

/** Returns when the instance entered its current state. */
export function since(one) {
  if (one.state === "absent") return one.goneAt ?? null;
  return one.state === "draining" ? Math.max(one.drained, one.since) : one.since;
}

export function badge(state) {
  return h("span", { class: "state", "data-state": STATES[state] ?? "" }, state);
}
