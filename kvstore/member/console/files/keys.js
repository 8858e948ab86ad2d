// The Keys page: the tree, one key with its history, and a live list of the changes under a prefix.
//
// One watch feeds both the tree and the list of changes. It pauses if changes arrive faster than the page can show
// them. The user can then search for a prefix to watch fewer keys.

import { showDeleted } from "./deleted-keys.js";
import { h, icon, number, show, Table, time } from "./dom.js";
import { KeyTree, raw, unraw } from "./key-tree.js";
import { editKey, showKey } from "./key-view.js";
import { Permissions } from "./permissions.js";
import { escaped, isText, PERMISSION_DENIED, text, unescaped } from "./store.js";

const CHANGES_KEPT = 1000;
const CHANGES_MAX = 500; // changes per second
const OFTEN_MS = 10_000;
const SEARCH_MS = 200;

export function mount(element, context) {
  const { store, go } = context;
  const permissions = new Permissions(store);
  let ranges = [];
  let endWatches = () => {};
  let endKey = () => {};
  let revision = 0;
  let count = 0; // of all keys in the ranges, at the revision countedAt
  let countedAt = 0;
  let changes = []; // newest first
  let searching = 0;
  let overrunAt = 0;
  let followed = null; // why the watch has stopped, or null while it is running
  let turn = 0;

  const summary = h("p", { class: "muted", role: "status" });
  const problem = h("p", { class: "notice bad", role: "alert", hidden: true });
  const paused = h("div", { class: "notices", role: "status" });
  const live = h("span", { class: "state" });
  const search = h("input", {
    type: "search",
    "aria-label": "Search by prefix",
    placeholder: "Keys that begin with…",
    spellcheck: "false",
    autocomplete: "off",
    oninput: searched,
  });
  const tree = new KeyTree({
    store,
    open: (item) => go(item.isFolder ? "below" : "key", escaped(unraw(item.id))),
  });
  show(tree.empty, h("p", {}, "No keys found. ", h("a", { href: "#/keys/deleted" }, "Search deleted keys")));
  const newKey = h("button", { class: "primary", onclick: create, hidden: !permissions.mayWriteAny }, icon("plus"), "New key");
  const side = h("section", { class: "card keys-side" });
  const back = h("a", { class: "button small back", href: "#/keys", "aria-label": "All keys" }, icon("back"));
  const table = new Table({
    name: "key-changes",
    label: "Changes",
    key: (one) => one.id,
    open: (one) => go("key", escaped(one.key)),
    empty: "Changes appear here as they happen.",
    columns: [
      { name: "time", label: "Time", width: "72px", render: (one) => time(one.at) },
      {
        name: "what",
        label: "Change",
        width: "84px",
        render: (one) => h("span", { class: "state", "data-state": one.state }, one.what),
      },
      {
        name: "key",
        label: "Key",
        width: "minmax(0, 1.3fr)",
        render: (one) => h("span", { class: "mono", title: escaped(one.key) }, escaped(one.key)),
      },
      {
        name: "value",
        label: "Value",
        width: "minmax(0, 1fr)",
        render: (one) => h("span", { class: "mono muted" }, one.value),
      },
    ],
  });

  element.append(
    h(
      "header",
      { class: "page-head" },
      h("h1", {}, "Keys"),
      summary,
      h(
        "div",
        { class: "actions" },
        h("a", { class: "button", href: "#/keys/deleted" }, icon("trash"), "Deleted keys"),
        newKey,
      ),
    ),
    problem,
    paused,
    h(
      "div",
      { class: "keys" },
      h(
        "section",
        { class: "card keys-tree" },
        h("div", { class: "card-head" }, h("div", { class: "search" }, icon("search"), search)),
        tree.element,
      ),
      side,
    ),
  );

  // The tree

  async function load() {
    const mine = (turn += 1);
    endWatches();
    problem.hidden = true;
    ranges = [{ prefix: unescaped(search.value) }];
    try {
      const shown = await tree.show(ranges).catch(async (error) => {
        if (error.code !== PERMISSION_DENIED || mine !== turn) throw error;
        const readable = await store.readable(ranges[0]);
        if (!readable.length || mine !== turn) throw error;
        ranges = readable;
        return tree.show(ranges);
      });
      let [total, at] = [0, 0];
      for (const range of ranges) {
        const found = await store.range(range, { countOnly: true, serializable: true, revision: at });
        total += found.count;
        at ||= found.revision;
      }
      if (mine !== turn) return;
      if (at < revision) changes = []; // the store was replaced
      [count, countedAt, revision] = [total, at, shown || at];
    } catch (error) {
      if (mine === turn) fail(error);
      return;
    }
    tell();
    follow();
    mark();
  }

  function mark() {
    const [kind = "", name = ""] = context.path;
    tree.mark({ id: raw(unescaped(name)), isFolder: kind === "below" });
  }

  function fail(error) {
    problem.textContent = error.message;
    problem.hidden = false;
    summary.textContent = "";
    ranges = [];
    followed = null;
    drawState();
  }

  function tell() {
    summary.textContent = `${number(count)} ${count === 1 ? "key" : "keys"}${search.value ? " found" : ""}`;
  }

  function searched() {
    clearTimeout(searching);
    searching = setTimeout(load, SEARCH_MS);
  }

  async function create() {
    const [kind, name = ""] = context.path;
    const prefix = kind === "below" ? name : name.slice(0, name.lastIndexOf("/") + 1);
    const key = await editKey(store, { prefix: unescaped(prefix || search.value) });
    if (key) go("key", escaped(key));
  }

  // Live changes

  function follow() {
    endWatches();
    followed = null;
    let seen = 0;
    let since = Date.now();
    const closes = ranges.map((range) =>
      store.watch(range, {
        after: revision,
        changes: (events, at) => {
          revision = Math.max(revision, at);
          if (Date.now() - since > 1000) [seen, since] = [0, Date.now()];
          seen += events.length;
          if (seen > CHANGES_MAX) overrun();
          else changed(events);
        },
        outdated: load,
        failed: (error) => rest(`${error.message}.`),
      }),
    );
    endWatches = () => closes.forEach((close) => close());
    drawState();
    drawSide();
  }

  /** Limits the rate of changes. A single burst, such as a deleted prefix, is accepted; repeated bursts stop the watch. */
  function overrun() {
    const isOften = Date.now() - overrunAt < OFTEN_MS;
    overrunAt = Date.now();
    if (isOften)
      rest(`More than ${CHANGES_MAX} keys change per second. Search for a prefix to follow fewer keys.`);
    else load();
  }

  function rest(why) {
    endWatches();
    followed = why;
    drawState();
  }

  /** Shows whether the tree and the changes are current. The notice is outside of the side panel, which a key replaces. */
  function drawState() {
    const isLive = store.isLive && !followed && problem.hidden;
    live.dataset.state = isLive ? "good" : "warn";
    live.textContent = isLive ? "Live" : "Paused";
    element.toggleAttribute("data-paused", Boolean(followed));
    const resume = h("button", { class: "small", onclick: load }, "Follow again");
    const notice = h("span", {}, h("b", {}, "Paused: "), "the list of keys is outdated. ", followed, " ", resume);
    show(paused, followed && h("p", { class: "notice warn" }, icon("warning"), notice));
  }

  function changed(events) {
    tree.changed(events);
    for (const { deleted, kv } of events) {
      if (kv.modified > countedAt) count += deleted ? -1 : Number(kv.version === 1);
    }
    tell();
    const at = Date.now();
    const made = events.map(({ deleted, kv }) => ({
      id: `${kv.modified} ${raw(kv.key)}`,
      at,
      key: kv.key,
      what: deleted ? "deleted" : kv.version === 1 ? "created" : "changed",
      state: deleted ? "bad" : kv.version === 1 ? "good" : "info",
      value: deleted ? "" : preview(kv.value),
    }));
    changes = [...made.reverse(), ...changes].slice(0, CHANGES_KEPT);
    drawChanges();
  }

  function drawChanges() {
    const [kind, name = ""] = context.path;
    const prefix = kind === "below" ? raw(unescaped(name)) : "";
    table.set(prefix ? changes.filter((one) => raw(one.key).startsWith(prefix)) : changes);
  }

  // The side panel: a key, or the changes under a folder

  function drawSide() {
    const [kind = "", name = ""] = context.path;
    element.dataset.place = kind;
    if (kind === "key") return;
    endKey();
    endKey = () => {};
    if (kind === "deleted") {
      const title = search.value ? `Deleted keys that begin with ${search.value}` : "Deleted keys";
      show(side, h("div", { class: "card-head key-head" }, back, h("h2", {}, title)));
      if (ranges.length) endKey = showDeleted(side, { store, ranges, open: (key) => go("key", key) });
      return;
    }
    show(
      side,
      h(
        "div",
        { class: "card-head key-head" },
        back,
        h("h2", { class: name ? "mono key-name" : "" }, name || "Changes"),
        live,
      ),
      table.element,
    );
    drawChanges();
  }

  function place() {
    const [kind = "", name = ""] = context.path;
    mark();
    if (kind !== "key") {
      drawSide();
      return;
    }
    element.dataset.place = kind;
    endKey();
    endKey = showKey(side, { store, permissions, key: unescaped(name), back });
  }

  context.onpath = place;
  permissions.addEventListener("change", () => {
    newKey.hidden = !permissions.mayWriteAny;
  });
  store.addEventListener("state", drawState);
  drawState();
  place();
  load();
  return () => {
    turn += 1;
    permissions.close();
    clearTimeout(searching);
    store.removeEventListener("state", drawState);
    endWatches();
    endKey();
  };
}

/** Returns a one-line preview of a value. */
function preview(value) {
  const start = value.subarray(0, 200);
  return isText(value) ? text(start).replace(/\s+/g, " ") : escaped(start);
}
