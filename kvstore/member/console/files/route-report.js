// Asks the member who owns each route and who receives its requests (kvstore/member/console/route_report.py). The page
// never works that out itself, so that it cannot disagree with the proxies.
//
// The report about all services is {claims: [{service, route, owner}], has_all_claims}. That about one service has:
//   groups      [{routes, fractions, access, warning}] for the routes with the same outcome, or for a service without
//               routes. `fractions` is by instance ID, and `access` is a text such as "private (password)", or "".
//   omitted     the number of routes that the groups lack, because the service is too large
//   split       {revision, tag, percent, excludes}, or {revision, problem} if the key is invalid. `revision` is 0 without
//               a key, and `excludes` tells whether the split gives some instances 0%.
//   warnings    about the split

import { INVALID_ARGUMENT, PERMISSION_DENIED, range, UNIMPLEMENTED } from "./store.js";

export const ROUTES_ROOT = "/kvstore/routes/";
const PATH = "/console/routes";
const PAUSE_FACTOR = 4; // times the duration of the last request, so that a large fleet cannot keep the member busy
const PAUSE_MIN_MS = 100;
const RETRY_MS = 2000;
const UNSUPPORTED = "this member's version or settings do not support them; use kvctl services instead";

/** Holds the latest report about one service or all services, and calls onchange() after each response. */
export class RouteReport {
  /** The report, or null while it is loading or has failed. */
  latest = null;
  /** Why there is no report, or "". */
  problem = "";
  #store;
  #onchange;
  #query = null;
  #isStale = false;
  #isAsking = false;

  constructor(store, onchange) {
    this.#store = store;
    this.#onchange = onchange;
  }

  /** Selects a service, or "" for all services. `claims` are the ranges under ROUTES_ROOT that the user may read. */
  select(service, claims) {
    if (service !== this.#query?.service) [this.latest, this.problem] = [null, ""];
    this.#query = { service, claims: claims.map(range) };
    this.refresh();
  }

  /** Forgets the report, and sends no requests until the next select(). */
  stop() {
    [this.#query, this.latest, this.problem] = [null, null, ""];
  }

  /** Called when a key that the report depends on has changed. */
  async refresh() {
    this.#isStale = true;
    if (this.#isAsking) return;
    this.#isAsking = true;
    while (this.#isStale && this.#query) {
      this.#isStale = false;
      const pauseMs = await this.#ask(this.#query);
      await new Promise((resolve) => setTimeout(resolve, pauseMs));
    }
    this.#isAsking = false;
  }

  /** Sends one request, and returns the milliseconds to wait before the next one. */
  async #ask(query) {
    const startedAt = performance.now();
    const [latest, error] = await this.#store.call(PATH, query, { again: true }).then(
      (report) => [report, null],
      (failure) => [null, failure],
    );
    if (query.service === this.#query?.service) {
      [this.latest, this.problem] = [latest, error ? reason(error) : ""];
      this.#onchange();
    }
    const retries = Boolean(error) && ![INVALID_ARGUMENT, PERMISSION_DENIED, UNIMPLEMENTED].includes(error.code);
    this.#isStale ||= retries;
    return Math.max(retries ? RETRY_MS : PAUSE_MIN_MS, PAUSE_FACTOR * Math.min(performance.now() - startedAt, 5000));
  }

  /** Returns a function that checks a new split {tag, percent} of the selected service. Its result is {refusal, split}:
   *  why `kvctl services shift` would refuse it or "", and the present split. Without an argument, it only reads. */
  checker() {
    const query = this.#query;
    return async (split) => {
      const request = { ...query, split };
      const verdict = await this.#store.call(PATH, request).catch((error) => {
        const cause = error.isUncertain ? "the member does not respond" : reason(error);
        throw new Error(`Nothing was written, because the routes cannot be checked: ${cause}.`);
      });
      // Each member knows only its own routers. Only a partial split depends on them, so a rollback never waits.
      const isPartial = split?.percent > 0 && split.percent < 100;
      const others = isPartial && !verdict.refusal ? await this.#store.callOthers(PATH, request) : [];
      return { ...verdict, refusal: [verdict, ...others].find((each) => each.refusal)?.refusal ?? "" };
    };
  }
}

function reason(error) {
  if (error.code === UNIMPLEMENTED) return UNSUPPORTED;
  return error.message.replace(/^./, (first) => first.toLowerCase()).replace(/\.$/, "");
}
