// Tracks the records under /kvstore/certificates/ and renders the status of each routed host's certificate.
// kvstore/services/certificates/records.py defines the keys, and status.py the rules and the wording.
// Chains and private keys are not retained.

import { duration, h, icon, time } from "./dom.js";
import { text } from "./store.js";

export const CERTIFICATES_ROOT = "/kvstore/certificates/";
const MOST_ERRORS = 3; // that are explained at the top of the page
const IPV4 = /^((25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)(\.(?!$)|$)){4}$/;
const RFC_3339 = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)$/;
const MAX_SUCCESSOR_LEAD_MS = 15 * 86_400_000;
const LAN_NAME = /^[^.]*$|\.(local|lan|home|home\.arpa|internal|localdomain|corp)$/;

const RENEW = "`kvctl services renew {host}`";
const PLAIN = "announce it with --plain-http (label kvstore.plain-http=true), or pass --tls-cert";
const CA_FAILS = "the proxies retry automatically; if this lasts, check the CA's status and the connection to it";
const AFTER_ERROR = {
  name: `check the DNS record and port 80; the proxies retry automatically, and ${RENEW} retries now`,
  account: "all orders of the ACME account are paused, and resume automatically",
  ca: CA_FAILS,
  order: CA_FAILS,
  configuration: "correct the proxy's --acme flags and restart it, or on managed hosts, run `kvctl host settings`",
};
const LAN = `no public CA certifies a LAN name: ${PLAIN}; with a private CA, check the DNS record and port 80`;
const LIMITED = "the CA limits orders for this name; follow its instructions, or wait for the next attempt";
const REFUSED = `the CA does not certify this name: correct the route, ${PLAIN}`;
const WILDCARD = "a wildcard needs your own certificate; pass --tls-cert and --tls-key";
const NO_CA = "pass --acme-email to a proxy, or a valid certificate with --tls-cert";
const ORDERING = "a proxy is ordering a certificate; wait for the CA";
const QUEUED = `the name is queued; ${RENEW} waits for its certificate, or says why none is ordered`;

const isText = (value) => typeof value === "string";
const isCount = (value) => Number.isInteger(value) && value >= 0;
const isTime = (value) => isText(value) && RFC_3339.test(value) && Date.parse(value) >= 0;
const isTimes = (value) => Array.isArray(value) && value.every(isTime);
const CERTIFICATE = {
  chain: isText,
  key: isText,
  secret_id: isText,
  not_before: isTime,
  not_after: isTime,
  obtained: isTime,
  renewal_id: isText,
};
const ORDER = {
  url: isText,
  key: isText,
  secret_id: isText,
  challenge: isText,
  rejections: isCount,
  rejected: isTimes,
  outages: isCount,
  retry: isTime,
  error: isText,
  renew: isTime,
  check: isTime,
  updated: isTime,
  cause: isText,
  requested: (value) => typeof value === "boolean",
};
const ACCOUNT = { key: isText, secret_id: isText, url: isText, retry: isTime, error: isText, cause: isText };
/** For each kind of key: the number of its parts, and the function that reads its value. */
const KINDS = new Map([
  ["supplied", [2, certificate]],
  ["issued", [3, certificate]],
  ["orders", [3, (value) => attempt(fields(value, ORDER))]],
  ["accounts", [2, (value) => attempt(fields(value, ACCOUNT))]],
  ["locks", [3, () => ({})]],
  ["authority", [1, (value) => ({ authority: fields(value, { authority: isText }).authority })]],
]);

export class Certificates {
  #records = new Map(); // "KIND/NAME" -> Map(source -> record); the source is a CA or "supplied"

  /** Replaces the known records with a full list. */
  list(kvs) {
    this.#records.clear();
    this.take(kvs.map((kv) => ({ kv })));
  }

  /** Applies changes, oldest first. Unknown keys are ignored, and an invalid value counts as an empty record. */
  take(events) {
    for (const { deleted, kv } of events) {
      const parts = text(kv.key).slice(CERTIFICATES_ROOT.length).split("/");
      const [length, read] = KINDS.get(parts[0]) ?? [];
      if (parts.length !== length) continue;
      const [kind, name = "", source = "supplied"] = parts[0] === "accounts" ? [parts[0], "", parts[1]] : parts;
      const group = `${kind}/${name}`;
      const records = this.#records.get(group) ?? new Map();
      if (deleted) records.delete(source);
      else records.set(source, { source, ...read(kv.value) });
      if (records.size) this.#records.set(group, records);
      else this.#records.delete(group);
    }
  }

  /** Returns {host, source, expires, error, retry, step} for each host of these routes that needs a certificate, or nothing
   *  if the cluster has no certificates. Times are in milliseconds, and source is "" if the host has no certificate. */
  statuses(routes, now) {
    const preferred = this.#group("authority")[0]?.authority;
    if (!preferred && [...this.#records.keys()].every((group) => /^(locks|authority)\//.test(group))) return [];
    const hosts = new Set(routes.map((route) => route.split("/")[0]));
    return [...hosts]
      .filter((host) => !IPV4.test(host) && host.split(".").at(-1) !== "localhost")
      .map((host) => this.#status(host, now, preferred));
  }

  #status(host, now, preferred) {
    const best = this.#best(host, now, preferred);
    const status = (step = "", { error = "", retry = 0 } = {}) => {
      const { source = "", expires = 0 } = best;
      return { host, source, expires, error, retry, step: step.replace("{host}", host) };
    };
    if (host.startsWith("*.")) return status(best.isValid ? "" : WILDCARD);
    if (best.isValid && best.rank === 1) return status();
    const [latest] = this.#group("orders", host).sort((one, other) => other.updated - one.updated);
    const authority = preferred || latest?.source || this.#group("accounts")[0]?.source;
    const own = (kind, name) => this.#group(kind, name).find((one) => one.source === authority);
    const [order = {}, account = {}, issued = {}] = [own("orders", host), own("accounts"), own("issued", host)];
    const due = order.renew || Math.floor((issued.starts + 2 * issued.expires) / 3);
    const isPaused = account.error && (!issued.hasChain || order.isOpen || order.error || now >= due);
    const failed = isPaused && (!order.error || account.retry >= order.retry) ? account : order;
    if (failed.error) return status(stepAfter(failed, host), failed);
    if (best.isValid) return status();
    if (!authority) return status(LAN_NAME.test(host) ? LAN : NO_CA);
    return status(own("locks", host) ? ORDERING : QUEUED);
  }

  /** Returns the certificate that Records.candidates() ranks first, or {} if the host has none. */
  #best(host, now, preferred) {
    const supplied = [host, wildcardOf(host)]
      .flatMap((name) => this.#group("supplied", name))
      .map((one) => ({ ...one, isValid: one.starts <= now && now < one.expires, rank: now < one.successor ? 1 : 3 }));
    const issued = this.#group("issued", host)
      .sort((one, other) => other.obtained - one.obtained)
      .map((one) => ({ ...one, isValid: now < one.expires, rank: !preferred || one.source === preferred ? 2 : 4 }));
    const candidates = [...supplied, ...issued].filter((one) => one.hasChain);
    return candidates.sort((one, other) => other.isValid - one.isValid || one.rank - other.rank)[0] ?? {};
  }

  /** Returns the records of one kind for a name, in the order of their keys. */
  #group(kind, name = "") {
    const records = this.#records.get(`${kind}/${name}`)?.values() ?? [];
    return [...records].sort((one, other) => (one.source < other.source ? -1 : 1));
  }
}

/** Returns the set of hosts that are served over plain HTTP, by the rule in plain_hosts.py. */
export function plainHosts(claims, instances) {
  const services = grouped([...instances].filter((one) => one.address && one.state !== "gone"), (one) => one.service);
  const isPlain = ({ owner }) => {
    const all = services.get(owner) ?? [];
    const ready = all.filter((one) => one.state === "ready");
    return all.length > 0 && (ready.length ? ready : all).every((one) => one.isPlain);
  };
  const hosts = grouped(claims, (one) => one.route.split("/")[0]);
  const receivers = (host) => {
    const own = hosts.get(host);
    return own.some((one) => one.route === host) ? own : [...own, ...(hosts.get(wildcardOf(host)) ?? [])];
  };
  return new Set([...hosts.keys()].filter((host) => receivers(host).every(isPlain)));
}

/** Returns [{label, isBad}]: the expiry of each host's certificate in words. */
export function expiries(statuses, now) {
  return statuses.map(({ host, source, expires, error }) => {
    const day = new Date(expires).toLocaleDateString("en-GB", { day: "numeric", month: "short", year: "numeric" });
    let state = "no certificate";
    if (source) state = expires > now ? `expires ${day} (in ${duration(expires - now, 1)})` : `expired ${day}`;
    return { label: `${host}: ${state}`, isBad: Boolean(error) || expires <= now };
  });
}

/** Renders the result of expiries(). */
export function drawExpiries(found) {
  if (!found.length) return [];
  return [
    h("span", { class: "muted" }, "Certificates"),
    ...found.map(({ label, isBad }) => h("span", { class: "tag", "data-state": isBad ? "warn" : "" }, label)),
  ];
}

/** Renders a notice for each of these statuses, which have a next step. */
export function drawErrors(failing) {
  const notices = failing.slice(0, MOST_ERRORS).map(({ host, error, retry, step }) =>
    h(
      "p",
      { class: "notice warn" },
      icon("warning"),
      h(
        "span",
        {},
        ...(error
          ? [`Cannot obtain a certificate for ${host}. Next attempt: ${retry ? time(retry) : "now"}. Last error: `, h("code", {}, error)]
          : [`${host} has no valid certificate.`]),
        " Next step: ",
        ...step.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part)),
        ".",
      ),
    ),
  );
  const more = failing.length - MOST_ERRORS;
  if (more > 0)
    notices.push(h("p", { class: "muted" }, `Further certificate problems: ${more}. To list them, run: kvctl services routes`));
  return notices;
}

function stepAfter({ cause, error }, host) {
  if (cause !== "name" && Object.hasOwn(AFTER_ERROR, cause)) return AFTER_ERROR[cause];
  if (error.includes("rateLimited")) return LIMITED;
  if (LAN_NAME.test(host)) return LAN;
  return error.includes("rejectedIdentifier") ? REFUSED : AFTER_ERROR.name;
}

function wildcardOf(host) {
  return host.replace(/^[^.]+\./, "*.");
}

function grouped(items, keyOf) {
  const groups = new Map(items.map((item) => [keyOf(item), []]));
  for (const item of items) groups.get(keyOf(item)).push(item);
  return groups;
}

function certificate(value) {
  const stored = fields(value, CERTIFICATE);
  const [starts, expires, obtained] = [stored.not_before, stored.not_after, stored.obtained].map(moment);
  const successor = expires - Math.min(Math.floor((expires - starts) / 6), MAX_SUCCESSOR_LEAD_MS);
  return { hasChain: Boolean(stored.chain), starts, expires, obtained, successor };
}

/** Returns what an order or an account says about its last attempt and its next one. */
function attempt({ error = "", cause = "", retry, renew, updated, requested, url }) {
  return { error, cause, retry: moment(retry), renew: moment(renew), updated: moment(updated), isOpen: Boolean(requested || url) };
}

/** Returns the fields of a value, or none if a field fails its check. */
function fields(value, checks) {
  try {
    const stored = JSON.parse(text(value));
    const isValid = "version" in stored && Object.entries(checks).every(([name, check]) => !(name in stored) || check(stored[name]));
    return isValid ? stored : {};
  } catch {
    return {};
  }
}

function moment(value) {
  return value ? Date.parse(value) : 0;
}
