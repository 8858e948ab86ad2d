// A browser client for etcd's v3 JSON API (docs/reference/http.md). Keys and values are bytes (Uint8Array); bytes() and
// text() convert them. Revisions are numbers. Lease IDs are strings, because they exceed the range of a number.
//
//   await store.range({prefix: "/a/", limit: 100})      {kvs, count, more, revision}
//   for await (const page of store.pages({prefix}))     the same, page by page, all of one revision
//   await store.put(key, value, {ifRevision: kv.modified})
//   await store.delete({key}, {ifRevision})
//   await store.txn({compare, success, failure})        as in the API
//   const close = store.follow({prefix}, {list, changes, failed})      the current keys, then each change; lists
//                                                        again after a reconnection or a compaction
//   const close = store.watch({key}, {after: revision, changes})     only the changes
//   await store.versions(key, {limit: 10})              its versions, and who made them
//   await store.readable({prefix: "/a/"})               the parts of a range that the user may read: [{key, end}]
//   await store.call("/v3/auth/user/list", {})          any other call
//
// Failures throw a StoreError with a human-readable message. If the member that served the page goes down, requests and
// streams fail over to another member that the browser can reach, and a "state" event is fired. A "session" event is fired
// when a login begins or ends, and a "login" event when the store requires one.

export class StoreError extends Error {
  /** `code` is the gRPC status code, or 0 if no member responded. */
  constructor(message, code = 0) {
    super(message);
    this.code = code;
  }

  get needsLogin() {
    return this.code === 16 || /user name is empty|invalid auth token|revision of auth store is old/i.test(this.message);
  }

  /** Whether the request may have been applied despite the error. */
  get isUncertain() {
    return [0, DEADLINE_EXCEEDED, UNAVAILABLE].includes(this.code) && !/no leader|nothing was sent/i.test(this.message);
  }
}

export const INVALID_ARGUMENT = 3;
export const PERMISSION_DENIED = 7;
export const ABORTED = 10; // a guarded write found another revision than the one that was shown
export const UNIMPLEMENTED = 12; // the member has no such path
const DEADLINE_EXCEEDED = 4;
const UNAVAILABLE = 14;
/** The base URL of the member that served the page, which may include a reverse proxy's path prefix. */
export const HOME = new URL("..", import.meta.url).href.replace(/\/$/, "");
const PAGE = 1000;
const SESSION = "login";
const RENEW_MS = 60_000; // an unused token expires after 5 minutes
const TIMEOUT_MS = 15_000;
const OTHERS_TIMEOUT_MS = 2000;
const WAITS_MS = [100, 250, 500, 1000, 2000];
const STREAM_FAILURES = 3; // consecutive failures of a stream after which its data counts as outdated
const CHECK_FIRST = "Check whether the change was applied before you retry.";

export class Store extends EventTarget {
  /** The URL of the current member. */
  member = HOME;
  /** Whether that member is responding. A change of either field fires a "state" event. */
  connected = true;
  /** When the store last delivered data, in milliseconds. */
  heardAt = Date.now();
  #streams = new Set(); // {restart, isFailing}
  #others = [];
  #finding = null;
  #login = null; // {name, token}
  #certificateUser = ""; // the user that the browser's client certificate names

  constructor() {
    super();
    try {
      this.#login = JSON.parse(sessionStorage.getItem(SESSION));
    } catch {
      // storage is blocked: a login lasts until the page is loaded again
    }
    setInterval(() => this.#login && this.call("/v3/maintenance/status", {}).catch(() => {}), RENEW_MS);
  }

  /** Whether changes are arriving: a member responds, and no stream keeps failing. A change fires a "state" event. */
  get isLive() {
    return this.connected && ![...this.#streams].some((stream) => stream.isFailing);
  }

  // Requests

  /** Sends one request and returns its JSON response. `again` retries a read-only request at another member on failure,
   *  and waits for the end of an outage. Other requests fail immediately, so that no change is applied unexpectedly later. */
  async call(path, request, { again = false, signal } = {}) {
    if (!again && !this.connected) throw new StoreError("No member is reachable, so nothing was sent.", UNAVAILABLE);
    for (let attempt = 0; ; attempt += 1) {
      const login = this.#login;
      let reply;
      let body;
      try {
        reply = await post(this.member + path, request, login, [AbortSignal.timeout(TIMEOUT_MS), ...(signal ? [signal] : [])]);
        const isUnknown = reply.status === 404 && !path.startsWith("/v3/"); // every version has the API's paths
        body = isUnknown ? { code: UNIMPLEMENTED, message: `${path} was not found` } : await reply.json();
      } catch (error) {
        if (signal?.aborted) throw error;
        const finding = this.#find();
        if (!again) throw new StoreError(`The connection was lost before the member responded. ${CHECK_FIRST}`);
        if (attempt >= 10) throw new StoreError("The member does not respond.");
        await finding;
        continue;
      }
      if (!login && this.member === HOME) this.#identify(reply.headers.get("Kvstore-Certificate-User") ?? "");
      if (reply.ok) return body;
      const error = new StoreError(sentence(body.message), body.code);
      if (again && body.code === UNAVAILABLE && attempt < 10) {
        await pause(WAITS_MS[Math.min(attempt, WAITS_MS.length - 1)]);
        continue;
      }
      if (error.needsLogin) this.#expire(login);
      if (!again && error.isUncertain) error.message += `. ${CHECK_FIRST}`;
      throw error;
    }
  }

  /** Sends a read-only request to all other members, and returns the responses of those that succeed in time. */
  async callOthers(path, request) {
    const send = async (origin) => {
      const reply = await post(origin + path, request, this.#login, [AbortSignal.timeout(OTHERS_TIMEOUT_MS)]);
      return reply.ok ? [await reply.json()] : [];
    };
    const origins = this.#others.filter((origin) => origin !== this.member);
    return (await Promise.all(origins.map((origin) => send(origin).catch(() => [])))).flat();
  }

  /** Reads a range. `where` is {key}, {prefix} or {key, end}, as bytes or text. The options are limit, revision, keysOnly,
   *  countOnly, serializable (a local read that needs no leader), sortOrder and sortTarget, as in the API. */
  async range(where, options = {}) {
    const {
      limit = 0,
      revision = 0,
      keysOnly = false,
      countOnly = false,
      serializable = false,
      sortOrder,
      sortTarget,
    } = options;
    const reply = await this.call(
      "/v3/kv/range",
      {
        ...range(where),
        limit,
        revision,
        serializable,
        keys_only: keysOnly,
        count_only: countOnly,
        sort_order: sortOrder,
        sort_target: sortTarget,
      },
      { again: true },
    );
    return {
      kvs: (reply.kvs ?? []).map(keyValue),
      count: Number(reply.count ?? 0),
      more: Boolean(reply.more),
      revision: Number(reply.header.revision),
    };
  }

  /** Yields the entire range in pages of at most `limit` keys, all at the same revision. */
  async *pages(where, { limit = PAGE, revision = 0, ...options } = {}) {
    const { key, range_end: end } = range(where);
    let next = unbase64(key);
    for (;;) {
      const page = await this.range(
        { key: next, end: end && unbase64(end) },
        { limit, revision, ...options },
      );
      revision ||= page.revision;
      yield { ...page, revision };
      if (!page.more) return;
      next = following(page.kvs.at(-1).key);
    }
  }

  /** Returns one page of a range's changes, newest first: {changes, next}. Pass next to get the following page. */
  async changes(where, next = "") {
    return this.call("/v3/changes/list", { ...range(where), ...(next && { next }) }, { again: true });
  }

  /** Returns the newest versions of a key: {versions: [{modified, deleted, change, kv}], more, compacted}. kv is null for a
   *  deletion, and change is the audit log entry. With `named`, compacted versions are included, without kv. */
  async versions(key, { limit, named = false }) {
    const read = (path, more) =>
      this.call(path, { key: base64(bytes(key)), limit, ...more }, { again: true });
    const found = await read("/v3/changes/versions");
    const versions = found.versions ?? [];
    let older = {};
    if (named && found.compacted) {
      const oldest = Number(versions.at(-1)?.change.revision ?? 0);
      older = await read("/v3/changes/list", { max_revision: Math.max(0, oldest - 1) });
      versions.push(...(older.changes ?? []).map((change) => ({ change })));
    }
    return {
      versions: versions.map(version),
      more: Boolean(found.more || older.next),
      compacted: Boolean(found.compacted),
    };
  }

  /** Writes a key. With `ifRevision`, throws unless the key's mod revision matches (0 means that it must not exist).
   *  With `ttl`, the key gets a new lease of exactly that many seconds. */
  async put(key, value, { lease = "0", ttl = 0, ifRevision } = {}) {
    if (!ttl) {
      const put = { request_put: { key: base64(bytes(key)), value: base64(bytes(value)), lease } };
      return this.#guarded(key, ifRevision, put);
    }
    const granted = await this.call("/v3/lease/grant", { TTL: ttl });
    try {
      if (Number(granted.TTL) !== ttl) throw new Error(`The time to live must be at least ${granted.TTL} seconds.`);
      return await this.put(key, value, { lease: granted.ID, ifRevision });
    } catch (error) {
      if (!error.isUncertain) await this.call("/v3/lease/revoke", { ID: granted.ID }).catch(() => {});
      throw error;
    }
  }

  async delete(where, { ifRevision } = {}) {
    return this.#guarded(where.key, ifRevision, { request_delete_range: range(where) });
  }

  async #guarded(key, ifRevision, operation) {
    const compare =
      ifRevision === undefined
        ? []
        : [{ key: base64(bytes(key)), target: "MOD", result: "EQUAL", mod_revision: ifRevision }];
    const reply = await this.txn({ compare, success: [operation] });
    if (!reply.succeeded)
      throw new StoreError(
        "The key has changed since it was shown. Nothing was written: review the current value and retry.",
        ABORTED,
      );
    return { revision: Number(reply.header.revision) };
  }

  async txn({ compare = [], success = [], failure = [] }) {
    return this.call("/v3/kv/txn", { compare, success, failure });
  }

  // Streams

  /** Opens a streaming request and returns a function that closes it. request() returns the initial message or messages,
   *  which are sent again after a reconnection. If reconnected() is given, the stream instead ends and calls it. The
   *  member is considered lost after `silentMs` without a response.
   *  Streams use WebSockets, because a browser allows only six HTTP connections per host across all tabs. */
  stream(path, request, { message, failed = () => {}, reconnected = null, silentMs = 0 }) {
    let socket = null;
    let wasLost = false;
    let login = null;
    let closed = false;
    let attempt = 0;
    let silence = 0;

    const open = () => {
      login = this.#login;
      const mine = new WebSocket(
        this.member.replace(/^http/, "ws") + path,
        login ? ["Bearer", login.token] : [],
      );
      let wasOpen = false;
      socket = mine;
      listen();
      mine.onopen = () => {
        wasOpen = true;
        const requests = [request()].flat();
        mine.send(requests.map((each) => JSON.stringify(each)).join("\n"));
      };
      mine.onmessage = (event) => {
        if (mine !== socket) return;
        listen();
        take(JSON.parse(event.data));
      };
      mine.onclose = () => mine === socket && lost(wasOpen);
    };
    const listen = () => {
      clearTimeout(silence);
      // The other streams cannot tell a hanging member from an idle one, so they reconnect too.
      if (silentMs) silence = setTimeout(() => this.#restartStreams(), silentMs);
    };
    const take = ({ result, error, ...refusal }) => {
      if (result) {
        attempt = 0;
        this.heardAt = Date.now();
        setFailing(false);
        if (wasLost && reconnected) {
          close();
          reconnected();
        } else message(result);
        return;
      }
      const { message: text, code } = typeof error === "object" ? error : refusal;
      if (code !== UNAVAILABLE) end(new StoreError(sentence(text), code));
    };
    const lost = async (wasOpen) => {
      drop();
      wasLost = true;
      await this.#find();
      if (closed) return;
      try {
        if (!wasOpen) await this.call("/v3/auth/status", {}); // a rejected WebSocket handshake does not report the reason
      } catch (error) {
        if (error.code === PERMISSION_DENIED) end(error);
      }
      await pause(WAITS_MS[Math.min(attempt, WAITS_MS.length - 1)]);
      attempt += 1;
      if (closed) return;
      setFailing(attempt >= STREAM_FAILURES);
      open();
    };
    const handle = { restart: () => socket && lost(true), isFailing: false };
    const setFailing = (isFailing) => {
      if (isFailing === handle.isFailing) return;
      handle.isFailing = isFailing;
      this.dispatchEvent(new Event("state"));
    };
    const drop = () => {
      clearTimeout(silence);
      const old = socket;
      socket = null;
      if (old?.readyState === WebSocket.CONNECTING)
        old.onopen = () => old.close(); // closing it before it opens makes the browser log a warning
      else old?.close();
    };
    const close = () => {
      closed = true;
      this.#streams.delete(handle);
      setFailing(false);
      drop();
    };
    const end = (error) => {
      if (closed) return;
      close();
      if (error.needsLogin) this.#expire(login);
      failed(error);
    };
    this.#streams.add(handle);
    open();
    return close;
  }

  #restartStreams() {
    for (const stream of this.#streams) stream.restart();
  }

  /** Lists a range and then watches it. Returns a function that stops the watch.
   *  list(kvs, revision, parts) receives all keys that the user may read and their ranges, and is called again after a
   *  compaction or a reconnection.
   *  A watch is never resumed, because revisions do not reveal whether the store was replaced meanwhile.
   *  changes(events, revision) receives [{deleted, kv, before}] in order; with `previous`, before is the previous version.
   *  failed(error) is called if the watch stops, for example because the user may not read any of the range.
   *  `past` also replays that many earlier revisions, if available. Their kv.modified is at most the list's revision. */
  follow(where, { list, changes, failed = () => {}, keysOnly = false, previous = false, past = 0 }) {
    let close = () => {};
    let closed = false;
    let revision = 0;
    let parts = [where];

    const read = async () => {
      const kvs = [];
      revision = 0;
      for (const part of parts) {
        for await (const page of this.pages(part, { serializable: true, keysOnly, revision })) {
          kvs.push(...page.kvs);
          revision ||= page.revision;
        }
      }
      return kvs;
    };
    const begin = async (oldest = 1) => {
      parts = [where];
      try {
        const kvs = await read().catch(async (error) => {
          if (error.code !== PERMISSION_DENIED) throw error;
          parts = await this.readable(where);
          if (!parts.length) throw error;
          return read();
        });
        if (closed) return;
        list(kvs, revision, parts);
        revision = Math.max(oldest, revision + 1 - past) - 1;
      } catch (error) {
        if (!closed) failed(error);
        return;
      }
      const requests = () =>
        parts.map((part) => ({
          create_request: { ...range(part), start_revision: revision + 1, prev_kv: previous },
        }));
      close = this.stream("/v3/watch", requests, { message, failed, reconnected: begin });
    };
    const message = async (result) => {
      if (result.canceled) {
        close(); // compacted, or the user's permissions have changed
        await pause(WAITS_MS[0]);
        if (!closed) begin(Number(result.compact_revision ?? 0) + 1);
        return;
      }
      if (!result.events) return;
      revision = Math.max(revision, Number(result.header.revision));
      changes(result.events.map(change), revision);
    };
    begin();
    return () => {
      closed = true;
      close();
    };
  }

  /** Watches the changes after a revision, without listing first. After a compaction or a reconnection, the watch stops
   *  and calls outdated(), which must read the keys again. `only: "deletes"` filters out puts. The other options are as
   *  in follow(). */
  watch(where, { after, changes, outdated, failed = () => {}, previous = false, only = "" }) {
    let revision = after;
    const filters = only === "deletes" ? ["NOPUT"] : [];
    const create = () => ({
      create_request: { ...range(where), start_revision: revision + 1, prev_kv: previous, filters },
    });
    const message = (result) => {
      if (result.canceled) {
        close();
        if (Number(result.compact_revision ?? 0)) outdated();
        else
          failed(new StoreError(sentence(result.cancel_reason || "the watch was canceled"), PERMISSION_DENIED));
        return;
      }
      if (!result.events) return;
      revision = Math.max(revision, Number(result.header.revision));
      changes(result.events.map(change), revision);
    };
    const close = this.stream("/v3/watch", create, { message, failed, reconnected: outdated });
    return close;
  }

  // Users

  /** The name of the user who is logged in, or "". */
  get user() {
    return this.#login?.name ?? this.#certificateUser;
  }

  /** Whether the user logged in with a password, and can therefore log out. */
  get hasToken() {
    return Boolean(this.#login);
  }

  #identify(encodedName) {
    const name = decodeURIComponent(encodedName);
    if (name === this.#certificateUser) return;
    this.#certificateUser = name;
    this.dispatchEvent(new Event("user"));
  }

  /** The parts of a range that the user may read, as [{key, end}]. They are sorted and do not overlap. */
  async readable(where) {
    const spans = await this.permitted("READ");
    if (!spans) return [where];
    const parts = spans.map((each) => common(span(range(where)), each)).filter(Boolean);
    return merged(parts).map(({ key, end }) => ({ key, end: end ?? Uint8Array.of(0) }));
  }

  /** The keys that the user may "READ" or "WRITE" as [{key, end}], where end is null for the end of all keys. The result
   *  is null for root, and without a user. */
  async permitted(type) {
    if (!this.user) return null;
    const read = (path, request) => this.call(path, request, { again: true });
    const roles = (await read("/v3/auth/user/get", { name: this.user })).roles ?? [];
    if (roles.includes("root")) return null;
    const replies = await Promise.all(roles.map((role) => read("/v3/auth/role/get", { role })));
    return replies
      .flatMap((reply) => reply.perm ?? [])
      .filter((each) => [type, "READWRITE"].includes(each.permType ?? "READ"))
      .map(span);
  }

  async login(name, password) {
    const reply = await this.call("/v3/auth/authenticate", { name, password });
    this.#remember({ name, token: reply.token });
  }

  /** Forgets the token. The member accepts it until it expires, because etcd's API cannot revoke a token. */
  logout() {
    this.#remember(null);
  }

  /** Handles a request that was rejected for lack of authentication. A late rejection of a request made under an earlier
   *  login is ignored. Without the token, a client certificate may still apply, or authentication may be off. */
  #expire(login) {
    if (login !== this.#login) return;
    if (login) this.#remember(null);
    else this.dispatchEvent(new Event("login"));
  }

  #remember(login) {
    this.#login = login;
    try {
      sessionStorage.setItem(SESSION, JSON.stringify(login));
    } catch {
      // see the constructor
    }
    this.dispatchEvent(new Event("session"));
  }

  // Members

  /** Sets the members' client URLs, which are used for failover. */
  others(origins) {
    this.#others = origins.filter((origin) => origin !== HOME);
  }

  /** Waits until a member responds, preferring the one that served the page. */
  #find() {
    this.#finding ??= this.#search().finally(() => {
      this.#finding = null;
    });
    return this.#finding;
  }

  async #search() {
    for (let attempt = 0; ; attempt += 1) {
      for (const origins of [[HOME], this.#others]) {
        const found = await Promise.any(origins.map(answers)).catch(() => null);
        if (found) {
          this.#state(found, true);
          return;
        }
      }
      this.#state(this.member, false);
      await pause(WAITS_MS[Math.min(attempt, WAITS_MS.length - 1)]);
    }
  }

  #state(member, connected) {
    if (member === this.member && connected === this.connected) return;
    this.member = member;
    this.connected = connected;
    this.#restartStreams();
    this.dispatchEvent(new Event("state"));
  }
}

function post(url, request, login, signals) {
  const headers = { "Content-Type": "application/json", ...(login && { Authorization: login.token }) };
  return fetch(url, { method: "POST", headers, body: JSON.stringify(request), signal: AbortSignal.any(signals) });
}

async function answers(origin) {
  const reply = await fetch(`${origin}/livez`, { signal: AbortSignal.timeout(2000) });
  if (!reply.ok) throw new Error(reply.status);
  return origin;
}

function pause(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/** Formats an error message for display, without the server's name as a prefix. */
function sentence(text) {
  const plain = String(text).replace(/^(etcdserver|kvstore|auth): /, "");
  return plain.charAt(0).toUpperCase() + plain.slice(1);
}

// Bytes

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true }); // despite its name, ignoreBOM preserves a byte order mark
const strict = new TextDecoder("utf-8", { fatal: true });

/** Encodes a string as UTF-8. Bytes are returned unchanged. */
export function bytes(value) {
  return typeof value === "string" ? encoder.encode(value) : value;
}

/** Decodes bytes as UTF-8. Invalid sequences become replacement characters. */
export function text(value) {
  return decoder.decode(value);
}

/** Whether the bytes are a text that can be shown and edited as one. */
export function isText(value) {
  try {
    return !/[\0-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(strict.decode(value));
  } catch {
    return false;
  }
}

/** Escapes a key for display, such as "/a/\x00b". The result is unique, and unescaped() reverses it. */
export function escaped(value) {
  const plain = text(value);
  if (/^[ -[\]-~]*$/.test(plain)) return plain; // nearly every key: ASCII without a backslash
  const safe = isText(value)
    ? plain.replaceAll("\\", "\\\\")
    : Array.from(value, (byte) =>
        byte === 0x5c ? "\\\\" : byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : hex(byte),
      ).join("");
  return safe.replace(/[\n\r\t]/g, (character) => hex(character.charCodeAt(0)));
}

export function unescaped(name) {
  const parts = name.split(/(\\\\|\\x[0-9a-fA-F]{2})/);
  return joined(
    parts.map((part) => {
      if (part === "\\\\") return bytes("\\");
      return /^\\x[0-9a-fA-F]{2}$/.test(part) ? Uint8Array.of(parseInt(part.slice(2), 16)) : bytes(part);
    }),
  );
}

function hex(byte) {
  return `\\x${byte.toString(16).padStart(2, "0")}`;
}

function joined(parts) {
  const whole = new Uint8Array(parts.reduce((length, part) => length + part.length, 0));
  let at = 0;
  for (const part of parts) {
    whole.set(part, at);
    at += part.length;
  }
  return whole;
}

export function base64(value) {
  let characters = "";
  for (let at = 0; at < value.length; at += 32768)
    characters += String.fromCharCode(...value.subarray(at, at + 32768));
  return btoa(characters);
}

export function unbase64(value) {
  if (Uint8Array.fromBase64) return Uint8Array.fromBase64(value ?? "");
  const characters = atob(value ?? "");
  const found = new Uint8Array(characters.length);
  for (let at = 0; at < found.length; at += 1) found[at] = characters.charCodeAt(at);
  return found;
}

/** The end of the range of all keys that begin with the prefix. */
export function prefixEnd(prefix) {
  let length = prefix.length;
  while (length && prefix[length - 1] === 0xff) length -= 1;
  if (!length) return Uint8Array.of(0); // to the last key
  const end = prefix.slice(0, length);
  end[length - 1] += 1;
  return end;
}

/** Returns the smallest key that is greater than this one. */
export function following(key) {
  return joined([key, Uint8Array.of(0)]);
}

/** Returns {key}, {prefix} or {key, end} in the form of the API. */
export function range({ key, end, prefix }) {
  if (prefix !== undefined) {
    const first = bytes(prefix);
    return { key: base64(first.length ? first : Uint8Array.of(0)), range_end: base64(prefixEnd(first)) };
  }
  return { key: base64(bytes(key)), ...(end && { range_end: base64(bytes(end)) }) };
}

/** A range of the API as {key, end}, where end is null for the end of all keys. */
function span({ key, range_end: last }) {
  const first = unbase64(key);
  const end = last ? unbase64(last) : following(first);
  return { key: first, end: end.length === 1 && end[0] === 0 ? null : end };
}

/** Returns the intersection of two spans, or null if it is empty. */
function common(one, other) {
  const key = compared(one.key, other.key) > 0 ? one.key : other.key;
  const ends = [one.end, other.end].filter(Boolean).sort(compared);
  if (ends.length && compared(key, ends[0]) >= 0) return null;
  return { key, end: ends[0] ?? null };
}

/** Sorts spans, and joins those that overlap. */
function merged(spans) {
  const found = [];
  for (const { key, end } of spans.toSorted((one, other) => compared(one.key, other.key))) {
    const last = found.at(-1);
    if (!last || (last.end && compared(last.end, key) <= 0)) found.push({ key, end });
    else if (last.end && (!end || compared(last.end, end) < 0)) last.end = end;
  }
  return found;
}

/** Compares two keys in the store's order. The result is negative if the first key sorts first. */
export function compared(one, other) {
  const length = Math.min(one.length, other.length);
  for (let at = 0; at < length; at += 1) if (one[at] !== other[at]) return one[at] - other[at];
  return one.length - other.length;
}

function keyValue(kv) {
  return {
    key: unbase64(kv.key),
    value: unbase64(kv.value),
    created: Number(kv.create_revision ?? 0),
    modified: Number(kv.mod_revision ?? 0),
    version: Number(kv.version ?? 0),
    lease: kv.lease ?? "0",
  };
}

function version({ change, kv }) {
  return {
    modified: Number(change.revision),
    deleted: Boolean(change.deleted),
    change,
    kv: kv ? keyValue(kv) : null,
  };
}

function change(event) {
  return {
    deleted: event.type === "DELETE",
    kv: keyValue(event.kv),
    before: event.prev_kv ? keyValue(event.prev_kv) : null,
  };
}
