// Renders routes: their owners, their access rules, and the versions that receive their requests (route-report.js).

import { h, icon, number } from "./dom.js";
import { drawVersions } from "./versions.js";

const MOST_CONFLICTS = 3; // that are explained at the top of the page

/** Renders a group of a service's report with its versions, or nothing if there is nothing to say about it. */
export function drawGroup({ routes, access, warning, versions }, selection) {
  if (!routes.length && !versions.length) return null;
  return h(
    "section",
    { class: "route-group", "aria-label": routes.join(", ") || "All requests" },
    routes.length > 0 &&
      h(
        "div",
        { class: "service-bar", role: "group", "aria-label": "Routes" },
        h("span", { class: "muted" }, routes.length === 1 ? "Route" : "Routes"),
        access && privateMark(access),
        routes.map((route) => h("span", { class: "tag" }, route)),
      ),
    warning && drawWarning(`Warning: ${warning}.`),
    h("div", { class: "releases", role: "group", "aria-label": "Versions" }, drawVersions(versions, selection)),
  );
}

/** Renders the mark of a private route or instance. `title` is the full text, if `text` is shorter. */
export function privateMark(text, title = null) {
  return h("span", { class: "private", title }, icon("lock"), text);
}

/** Renders the claims of a service that no group shows. `omitted` of them are its own, and the others are lost. */
export function drawOtherRoutes(claims, omitted) {
  if (!claims.length) return [];
  return [
    h("span", { class: "muted" }, "Other routes"),
    omitted > 0 &&
      h("span", {}, `For the instances and access rules of ${number(omitted)} of them, run: kvctl services routes`),
    ...claims.map(({ service, route, owner }) =>
      h("span", { class: "tag", "data-state": owner === service ? "" : "warn" }, owner === service ? route : `${route} (owned by ${owner})`),
    ),
  ];
}

export function drawWarning(...content) {
  return h("p", { class: "notice warn" }, icon("warning"), h("span", {}, content));
}

/** Renders a notice for each claim that has lost to another. */
export function drawConflicts(lost) {
  const notices = lost.slice(0, MOST_CONFLICTS).map(({ service, route, owner }) =>
    drawWarning(
      `The route ${route} belongs to ${owner}, so ${service} does not receive its requests. To hand it over, run: `,
      h("code", {}, `kvctl services release '${route}'`),
    ),
  );
  const more = lost.length - MOST_CONFLICTS;
  if (more > 0) notices.push(h("p", { class: "muted" }, `Further conflicts: ${more}. To list them, run: kvctl services routes`));
  return notices;
}
