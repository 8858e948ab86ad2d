// Tracks which keys the user may write, so that a page offers only the actions that can succeed. Members decide anyway.

import { bytes, compared } from "./store.js";

const POLL_MS = 5000; // the API cannot watch users and roles
const ALL = [{ key: new Uint8Array(), end: null }];

/** Fires a "change" event when the permissions may have changed. Call close() when the page is left. */
export class Permissions extends EventTarget {
  #store;
  #spans = ALL;
  #seen = null; // the user and the auth status at which the permissions were read
  #isClosed = false;
  #timer;
  #restart = () => {
    this.#set(this.#store.user ? [] : ALL, null);
    this.#load();
  };

  constructor(store) {
    super();
    this.#store = store;
    this.#timer = setInterval(() => this.#load(), POLL_MS);
    store.addEventListener("user", this.#restart);
    this.#restart();
  }

  mayWrite(name) {
    const key = bytes(name);
    return this.#spans.some((span) => compared(span.key, key) <= 0 && (!span.end || compared(key, span.end) < 0));
  }

  get mayWriteAny() {
    return this.#spans.length > 0;
  }

  close() {
    this.#isClosed = true;
    clearInterval(this.#timer);
    this.#store.removeEventListener("user", this.#restart);
  }

  async #load() {
    const store = this.#store;
    if (!store.user || this.#isClosed) return;
    try {
      const status = await store.call("/v3/auth/status", {});
      const seen = `${store.user} ${status.enabled} ${status.authRevision}`;
      if (seen !== this.#seen) this.#set((status.enabled && (await store.permitted("WRITE"))) || ALL, seen);
    } catch {
      if (this.#seen === null) this.#set(ALL, null); // Unknown permissions must not hide an action that would work.
    }
  }

  #set(spans, seen) {
    const isSame = JSON.stringify(spans) === JSON.stringify(this.#spans);
    [this.#spans, this.#seen] = [spans, seen];
    if (!isSame && !this.#isClosed) this.dispatchEvent(new Event("change"));
  }
}
