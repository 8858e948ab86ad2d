// Tracks the claims under /kvstore/routes/ and renders routes. kvstore/shared/routes.py defines the keys and the rules.

import { h, icon } from "./dom.js";
import { escaped } from "./store.js";

export const ROUTES_ROOT = "/kvstore/routes/";
const NAME = /^[A-Za-z0-9][A-Za-z0-9._:-]{0,127}$/;
const LABEL = /^(?!-)[a-z0-9_-]{1,63}(?<!-)$/;
const SEGMENT = /^(?!\.\.?$)[A-Za-z0-9._~-]+$/;
const MOST_CONFLICTS = 3; // that are explained at the top of the page

export class Claims {
  #claims = new Map(); // key -> {service, route, created}

  /** Replaces the known claims with a full list. */
  list(kvs) {
    this.#claims.clear();
    this.take(kvs.map((kv) => ({ kv })));
  }

  /** Applies changes, oldest first. Invalid keys are ignored, as routers ignore them. */
  take(events) {
    for (const { deleted, kv } of events) {
      const key = escaped(kv.key);
      const claim = parsed(key);
      if (claim && !deleted) this.#claims.set(key, { ...claim, created: kv.created });
      else this.#claims.delete(key);
    }
  }

  /** Returns all claims as [{service, route, owner}], sorted by route. The oldest claim owns a route. */
  settled() {
    const owners = new Map();
    return [...this.#claims.values()]
      .sort((one, other) => order(one.route, other.route) || one.created - other.created || order(one.service, other.service))
      .map(({ service, route }) => {
        if (!owners.has(route)) owners.set(route, service);
        return { service, route, owner: owners.get(route) };
      });
  }
}

/** Renders the claims of one service. */
export function drawRoutes(claims) {
  if (!claims.length) return [];
  return [
    h("span", { class: "muted" }, "Routes"),
    ...claims.map(({ service, route, owner }) =>
      h("span", { class: "tag", "data-state": owner === service ? "" : "warn" }, owner === service ? route : `${route} (owned by ${owner})`),
    ),
  ];
}

/** Renders a notice for each claim that has lost to another. */
export function drawConflicts(lost) {
  const notices = lost.slice(0, MOST_CONFLICTS).map(({ service, route, owner }) =>
    h(
      "p",
      { class: "notice warn" },
      icon("warning"),
      h(
        "span",
        {},
        `The route ${route} belongs to ${owner}, so ${service} does not receive its requests. To hand it over, run: `,
        h("code", {}, `kvctl services release '${route}'`),
      ),
    ),
  );
  const more = lost.length - MOST_CONFLICTS;
  if (more > 0) notices.push(h("p", { class: "muted" }, `Further conflicts: ${more}. To list them, run: kvctl services routes`));
  return notices;
}

function parsed(key) {
  const [service, host = "", ...segments] = key.slice(ROUTES_ROOT.length).split("/");
  if (segments.pop() !== "") return null;
  const path = segments.map((segment) => `/${segment}`).join("");
  const labels = host.replace(/^\*\./, "").split(".");
  const isValid =
    NAME.test(service) &&
    host.length <= 253 &&
    path.length <= 255 &&
    labels.every((label) => LABEL.test(label)) &&
    segments.every((segment) => SEGMENT.test(segment));
  return isValid ? { service, route: host + path } : null;
}

function order(one, other) {
  return one < other ? -1 : one > other ? 1 : 0;
}
