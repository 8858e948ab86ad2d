// The Keys page: the tree, one key with its history, and a live list of the changes under a prefix.
//
// One watch feeds both the tree and the list of changes. It pauses while the page is hidden, and stops if changes arrive
// faster than the page can show them. The user can then search for a prefix to watch fewer keys.

import { showDeleted } from "./deleted-keys.js";
import { h, icon, number, show, Table, time, toast } from "./dom.js";
import { KeyTree, raw, unraw } from "./key-tree.js";
import { editKey, showKey } from "./key-view.js";
import { escaped, isText, PERMISSION_DENIED, text, unescaped } from "./store.js";

const CHANGES_KEPT = 1000;
const CHANGES_MAX = 500; // changes per second
const OFTEN_MS = 10_000;
const SEARCH_MS = 200;

export function mount(element, context) {
  const { store, go } = context;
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
        h("button", { class: "primary", onclick: create }, icon("plus"), "New key"),
      ),
    ),
    problem,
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
    let shown = 0;
    try {
      shown = await tree.show(ranges);
    } catch (error) {
      if (mine !== turn) return;
      ranges = error.code === PERMISSION_DENIED ? await store.readable(ranges[0]).catch(() => []) : [];
      if (mine !== turn) return;
      if (ranges.length) await tree.show(ranges).catch(fail);
      else fail(error);
    }
    if (mine !== turn || !ranges.length) return;
    const counts = await Promise.all(
      ranges.map((range) => store.range(range, { countOnly: true, serializable: true })),
    ).catch(() => []);
    if (mine !== turn || !counts.length) return;
    countedAt = Math.min(...counts.map((each) => each.revision));
    revision = shown || countedAt;
    count = counts.reduce((sum, each) => sum + each.count, 0);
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
    const key = await editKey(store, { prefix: prefix || search.value });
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
        compacted: load,
        failed: (error) => rest(error.message),
      }),
    );
    endWatches = () => closes.forEach((close) => close());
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
    drawSide();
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
        h("span", { class: "state", "data-state": followed ? "warn" : "good" }, followed ? "Paused" : "Live"),
      ),
      followed &&
        h(
          "p",
          { class: "notice warn" },
          icon("warning"),
          h("span", {}, followed, " ", h("button", { class: "small", onclick: load }, "Follow again")),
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
    endKey = showKey(side, { store, key: unescaped(name), back });
  }

  function looked() {
    if (document.hidden) endWatches();
    else if (!followed && revision) follow();
  }

  context.onpath = place;
  document.addEventListener("visibilitychange", looked);
  place();
  load().catch(toast);
  return () => {
    turn += 1;
    clearTimeout(searching);
    document.removeEventListener("visibilitychange", looked);
    endWatches();
    endKey();
  };
}

/** Returns a one-line preview of a value. */
function preview(value) {
  const start = value.subarray(0, 200);
  return isText(value) ? text(start).replace(/\s+/g, " ") : escaped(start);
}
