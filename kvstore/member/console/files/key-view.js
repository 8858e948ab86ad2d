// A live view of one key's value, lease and history. Edits and deletions are guarded by the displayed revision.
//
//   const end = showKey(element, {store, permissions, key, back});      key: bytes; back: the link to the tree, on a phone
//   const written = await editKey(store, {key, kv});                    a dialog; kv: what is there, null for a new key

import { coloured, difference, hexDump, prettyJson } from "./diff.js";
import { ask, duration, h, icon, number, show, size, time, toast } from "./dom.js";
import { ABORTED, bytes, escaped, isText, text, unescaped } from "./store.js";

const VERSIONS = 10; // versions loaded at a time
const LONG = 200_000; // characters shown before the value is truncated
const FORMS = { json: "JSON", text: "Text", bytes: "Bytes" };
const ESCAPES = "write \\x00 for a byte and \\\\ for a backslash";

/** Returns the dialog fields for entering a key, which begins with the bytes `prefix`. typedKey() reads them. */
export function keyFields(field, prefix = new Uint8Array()) {
  const isPlain = isText(prefix) && !/[\r\n]/.test(text(prefix));
  return [
    { ...field, name: "key", value: isPlain ? text(prefix) : escaped(prefix) },
    { name: "escapes", label: `Binary key: ${ESCAPES}`, type: "checkbox", value: !isPlain },
  ];
}

export function typedKey({ key, escapes }) {
  return escapes ? unescaped(key) : bytes(key);
}

export function showKey(element, { store, permissions, key, back }) {
  const name = escaped(key);
  let kv = null;
  let form = null; // the display format that the user selected
  let revision = 0;
  let lease = null; // {at, ttl, granted}
  let leaseTimer = 0;
  let ended = false;

  const title = h("h2", { class: "mono key-name" }, name);
  const state = h("div", { class: "key-state" });
  const actions = h("div", { class: "actions" });
  const facts = h("dl", { class: "facts" });
  const choice = h("div", { class: "choice", role: "group", "aria-label": "Show the value as" });
  const value = h("div", { class: "key-value" }, h("p", { class: "muted" }, "Loading…"));
  const history = new History(store, key, restore, () => permissions.mayWrite(key));
  show(
    element,
    h("div", { class: "card-head key-head" }, back, title, state, actions),
    h(
      "div",
      { class: "key-body" },
      facts,
      h(
        "section",
        { "aria-label": "Value" },
        h("div", { class: "key-part" }, h("h3", {}, "Value"), choice),
        value,
      ),
      h(
        "section",
        { "aria-label": "History" },
        h("div", { class: "key-part" }, h("h3", {}, "History")),
        history.element,
      ),
    ),
  );

  const close = store.follow(
    { key },
    {
      list: (kvs, at) => update(kvs[0] ?? null, at),
      changes: (events, at) => {
        const last = events.at(-1);
        update(last.deleted ? null : last.kv, at);
      },
      failed: (error) => {
        [kv, revision] = [null, 0];
        for (const part of [state, actions, facts, choice, history.element]) show(part);
        show(value, h("p", { class: "notice bad", role: "alert" }, error.message));
      },
    },
  );

  function update(found, at) {
    const isNew = revision > 0 && found?.modified !== kv?.modified;
    if (found?.lease !== kv?.lease) lease = null;
    [kv, revision] = [found, at];
    show(
      state,
      kv
        ? isNew && h("span", { class: "state", "data-state": "info" }, "Just changed")
        : h("span", { class: "state", "data-state": "bad" }, isNew ? "Deleted" : "Does not exist"),
    );
    drawActions();
    drawFacts();
    drawValue();
    history.restart();
    if (kv && kv.lease !== "0" && !lease) askLease();
  }

  function drawActions() {
    show(
      actions,
      permissions.mayWrite(key) && [
        h("button", { class: "small", onclick: edit }, icon(kv ? "edit" : "plus"), kv ? "Edit" : "Create"),
        kv && h("button", { class: "small", onclick: remove }, icon("trash"), "Delete"),
      ],
    );
  }

  function permissionsChanged() {
    if (!revision) return;
    drawActions();
    history.restart();
  }

  permissions.addEventListener("change", permissionsChanged);

  function drawFacts() {
    show(
      facts,
      kv && [
        fact("Size", size(kv.value.length)),
        fact("Revision", number(kv.modified)),
        fact(
          "Version",
          `${number(kv.version)}${kv.version === 1 ? ", as created" : `, created at revision ${number(kv.created)}`}`,
        ),
        fact("Lease", kv.lease === "0" ? "none: stays until it is deleted" : leaseText()),
      ],
    );
  }

  // Poll the lease about as often as its owner renews it: three times per TTL.

  async function askLease() {
    clearTimeout(leaseTimer);
    if (!kv || kv.lease === "0") return; // deleted, or without a lease by now
    const asked = kv.lease;
    try {
      const reply = await store.call("/v3/lease/timetolive", { ID: asked }, { again: true });
      lease = { at: Date.now(), ttl: Number(reply.TTL), granted: Number(reply.grantedTTL) };
    } catch {
      lease = { at: Date.now(), ttl: -1, granted: 0 };
    }
    if (ended || kv?.lease !== asked) return;
    drawFacts();
    leaseTimer = setTimeout(askLease, Math.max(2, lease.granted / 3) * 1000);
  }

  function leaseText() {
    const id = BigInt(kv.lease).toString(16);
    if (!lease) return id;
    const left = Math.max(0, lease.ttl - Math.floor((Date.now() - lease.at) / 1000));
    return lease.ttl < 0
      ? `${id}, ended`
      : [h("b", {}, `${duration(left * 1000)} left`), ` of ${duration(lease.granted * 1000)}, lease ${id}`];
  }

  const ticking = setInterval(() => lease && kv && drawFacts(), 1000);

  function drawValue() {
    if (!kv) {
      choice.hidden = true;
      show(value, h("p", { class: "muted" }, "There is no such key."));
      return;
    }
    const json = isText(kv.value) ? prettyJson(kv.value) : null;
    const forms = ["json", "text", "bytes"].filter(
      (each) => each === "bytes" || (each === "json" ? json !== null : isText(kv.value)),
    );
    const shown = forms.includes(form) ? form : forms[0];
    choice.hidden = forms.length === 1;
    show(
      choice,
      forms.map((each) =>
        h("button", { "aria-pressed": String(each === shown), onclick: () => choose(each) }, FORMS[each]),
      ),
    );
    if (!kv.value.length) show(value, h("p", { class: "muted" }, "The value is empty."));
    else if (shown === "bytes")
      show(
        value,
        h("pre", { tabindex: "0" }, hexDump(kv.value)),
        kv.value.length > 16 * 1024 && h("p", { class: "muted" }, "The first 16 KiB are shown."),
      );
    else show(value, long(shown === "json" ? json : text(kv.value), shown === "json"));
  }

  function choose(next) {
    form = next;
    drawValue();
  }

  // Changes

  function edit() {
    editKey(store, { key, kv, ttl: lease?.granted });
  }

  function restore(old) {
    editKey(store, { key, kv, ttl: lease?.granted, value: old.value, title: `Restore revision ${number(old.modified)}` });
  }

  async function remove() {
    let shown = kv;
    const conflict = h("div", {});
    const done = await ask({
      title: "Delete this key?",
      text: name,
      action: "Delete",
      danger: true,
      children: [conflict],
      submit: () =>
        guarded(
          store,
          key,
          shown,
          conflict,
          (ifRevision) => store.delete({ key }, { ifRevision }),
          (now) => {
            shown = now;
          },
        ),
    });
    if (done) toast("Deleted");
  }

  return () => {
    ended = true;
    close();
    history.end();
    permissions.removeEventListener("change", permissionsChanged);
    clearInterval(ticking);
    clearTimeout(leaseTimer);
  };
}

function fact(name, ...what) {
  return [h("dt", {}, name), h("dd", {}, what)];
}

function long(whole, isJson) {
  const make = (part) => h("pre", { tabindex: "0" }, isJson && part.length <= LONG ? coloured(part) : part);
  if (whole.length <= LONG) return make(whole);
  const box = h(
    "div",
    {},
    make(whole.slice(0, LONG)),
    h(
      "button",
      { onclick: () => show(box, h("pre", { tabindex: "0" }, whole)) },
      `Show all ${size(whole.length)}`,
    ),
  );
  return box;
}

/** Writes only if the key is unchanged since it was displayed. Otherwise shows both values in `conflict`, passes the
 *  current version to moved(), and throws. The next attempt is compared with that version. */
async function guarded(store, key, shown, conflict, write, moved, mine = null) {
  try {
    return await write(shown?.modified ?? 0);
  } catch (error) {
    if (error.code !== ABORTED) throw error;
    const now = (await store.range({ key })).kvs[0] ?? null;
    moved(now);
    show(
      conflict,
      h(
        "div",
        { class: "conflict" },
        h("h3", {}, now ? `Their change, at revision ${number(now.modified)}` : "The key has been deleted"),
        now && difference(shown?.value ?? null, now.value),
        now && mine && [h("h3", {}, "Your value compared with theirs"), difference(now.value, mine)],
      ),
    );
    const cause = !now && (await hasLeaseEnded(store, shown))
      ? "The key was deleted because its lease has expired or was revoked"
      : `Another client has ${now ? "changed" : "deleted"} this key since it was loaded`;
    throw new Error(`${cause}, so nothing was written. ${nextStep(shown, now, mine)}`);
  }
}

function hasLease(kv) {
  return Boolean(kv) && kv.lease !== "0";
}

async function hasLeaseEnded(store, kv) {
  if (!hasLease(kv)) return false;
  const reply = await store.call("/v3/lease/timetolive", { ID: kv.lease }, { again: true });
  return Number(reply.TTL) < 0;
}

/** Says what another attempt does after a conflict. `mine` is null for a deletion. */
function nextStep(shown, now, mine) {
  if (!mine) return now ? "Delete again if you still want to." : "";
  if (now) return "Save again to overwrite that change.";
  if (!hasLease(shown)) return "Save again to create the key.";
  return "Save again to create the key with the time to live above. If that is empty, the key never expires.";
}

/** Opens the editor. Returns the key's bytes if it was written, and otherwise null. `value` overrides the initial text.
 *  `ttl` is the time to live of the key's lease, which is proposed if the key disappears during the edit. */
export async function editKey(
  store,
  {
    key = null,
    kv = null,
    ttl: formerTtl = 0,
    value = kv?.value ?? new Uint8Array(),
    title = kv ? "Edit" : "New key",
    prefix = new Uint8Array(),
  },
) {
  let shown = kv;
  let target = key;
  const { initial, help, encode } = editable(value);
  const conflict = h("div", {});
  const done = await ask({
    title,
    text: key ? escaped(key) : undefined,
    action: "Save",
    fields: [
      ...(key ? [] : keyFields({ label: "Key", required: true }, prefix)),
      { name: "value", label: "Value", type: "textarea", value: initial, help },
      {
        name: "ttl",
        label: "Time to live in seconds",
        type: "number",
        help: "Leave empty for a key that does not expire.",
        hidden: Boolean(kv),
      },
    ],
    children: [conflict],
    submit: async (given) => {
      target = key ?? typedKey(given);
      const mine = encode(given.value);
      const ttl = Number(given.ttl ?? "");
      if (given.ttl && !(Number.isSafeInteger(ttl) && ttl > 0))
        throw new Error(`"${given.ttl}" is not a time to live: expected a positive number of seconds, or an empty field.`);
      const write = (ifRevision) => store.put(target, mine, { lease: shown?.lease, ttl, ifRevision });
      const moved = (now) => {
        const field = conflict.closest("form").elements.ttl;
        if (hasLease(shown) && !now) field.value = formerTtl || "";
        if (kv && now) field.value = "";
        field.closest("label").hidden = Boolean(kv && now);
        shown = now;
      };
      if (key) await guarded(store, key, shown, conflict, write, moved, mine);
      else
        await write(0).catch((error) => {
          throw error.code === ABORTED ? new Error("This key exists. Choose another name, or open the key to edit it.") : error;
        });
    },
  });
  if (!done) return null;
  toast("Saved");
  return target;
}

/** Returns a value's text for a textarea, and the function that converts the edited text back. A textarea turns every
 *  line ending into \n. */
function editable(value) {
  const plain = isText(value) ? text(value) : null;
  if (plain !== null && !plain.includes("\r")) return { initial: plain, encode: bytes };
  if (plain !== null && !/[\r\n]/.test(plain.replaceAll("\r\n", "")))
    return {
      initial: plain,
      help: "Lines end with CRLF, and are saved that way.",
      encode: (typed) => bytes(typed.replaceAll("\n", "\r\n")),
    };
  const reason = plain === null ? "is binary" : "has mixed line endings";
  return { initial: escaped(value), help: `The value ${reason}: ${ESCAPES}.`, encode: unescaped };
}

/** The history of a key, newest first, with the diff and author of each version. Compacted versions have only the author. */
class History {
  #store;
  #key;
  #restore;
  #mayRestore;
  #found = { versions: [], more: false, compacted: false };
  #limit = VERSIONS;
  #named = false; // also show the compacted ones
  #isStale = false;
  #reading = false;
  #ended = false;

  constructor(store, key, restore, mayRestore) {
    this.#store = store;
    this.#key = key;
    this.#restore = restore;
    this.#mayRestore = mayRestore;
    this.list = h("ol", { class: "versions" });
    this.foot = h("div", { class: "versions-foot" });
    this.element = h("div", {}, this.list, this.foot);
  }

  /** Called when the key has changed. */
  async restart() {
    this.#isStale = true;
    if (this.#reading) return;
    this.#reading = true;
    try {
      while (this.#isStale && !this.#ended) {
        this.#isStale = false;
        this.#found = await this.#store.versions(this.#key, { limit: this.#limit, named: this.#named });
        this.#draw();
      }
    } catch (error) {
      if (!this.#ended) toast(error);
    } finally {
      this.#reading = false;
    }
  }

  #older() {
    if (this.#found.more) this.#limit += VERSIONS;
    else this.#named = true;
    this.restart();
  }

  #draw() {
    const { versions, more, compacted } = this.#found;
    const open = new Set(
      [...this.list.querySelectorAll("details[open]")].map((each) => each.dataset.revision),
    );
    show(
      this.list,
      versions.map((each, at) => this.#entry(each, versions[at + 1], open)),
    );
    show(
      this.foot,
      (more || (compacted && !this.#named)) &&
        h("button", { class: "small", onclick: () => this.#older() }, "Older versions"),
      compacted && this.#named && h("p", { class: "muted" }, "The values of older versions are compacted."),
      !versions.length && !compacted && h("p", { class: "muted" }, "The key has no stored versions."),
    );
  }

  #entry({ modified, deleted, change, kv }, older, open) {
    const revision = String(modified);
    const told = (...more) =>
      h("span", { class: "muted" }, [`revision ${number(modified)}`, ...more, ...by(change)].join(" · "));
    if (!kv)
      return h(
        "li",
        { class: "version", "data-what": deleted ? "deleted" : "compacted" },
        h("div", { class: "version-head" }, h("b", {}, deleted ? "Deleted" : "Written"), told()),
      );
    const isFirst = kv.version === 1;
    const knows = isFirst || older?.kv;
    const details = h(
      "details",
      { "data-revision": revision, open: open.has(revision) },
      h(
        "summary",
        { class: "version-head" },
        h("b", {}, isFirst ? "Created" : `Version ${number(kv.version)}`),
        told(size(kv.value.length)),
      ),
    );
    const fill = () => {
      if (details.open && details.childElementCount === 1) {
        details.append(
          ...[
            knows ? difference(isFirst ? null : older.kv.value, kv.value) : difference(null, kv.value),
            modified !== this.#found.versions[0].modified &&
              this.#mayRestore() &&
              h("button", { class: "small", onclick: () => this.#restore(kv) }, "Restore this value"),
          ].filter(Boolean),
        );
      }
    };
    details.addEventListener("toggle", fill);
    fill();
    return h("li", { class: "version", "data-what": isFirst ? "created" : "changed" }, details);
  }

  end() {
    this.#ended = true;
  }
}

/** Returns the author, RPC and time of a change, for a row of the history. */
function by({ at_ms: at, user, certificate, address, call }) {
  if (!at) return [];
  return [[user || certificate, address].filter(Boolean).join(" ") || "the cluster", call, time(Number(at))];
}
