// The application shell: navigation, theme, login, and the state of the connection.
//
// A page is a module with mount(element, context), which fills the element and returns a cleanup function. The context has:
//   store            the store (store.js)
//   overview         the state of all members (overview.js)
//   path             the remaining URL segments: ["web"] at #/services/web
//   go(...path)      navigates to another path of the same page
//   onpath           an optional callback for path changes; without it, the page is mounted again
//
// All pages are imported at the start, because the member that serves their files may be down when one is opened.

import * as access from "./access.js";
import * as cluster from "./cluster.js";
import { ago, ask, askToDiscard, h, icon, show, time, toast } from "./dom.js";
import * as keys from "./keys.js";
import { Overview } from "./overview.js";
import * as services from "./services.js";
import * as status from "./status.js";
import { HOME, Store } from "./store.js";

const IS_KVCTL = "status" in document.body.dataset; // whether `kvctl console` serves the page, instead of a member
const PAGES = [
  ...(IS_KVCTL ? [{ name: "status", title: "Status", module: status }] : []),
  { name: "services", title: "Services", module: services },
  { name: "cluster", title: "Cluster", module: cluster },
  { name: "keys", title: "Keys", module: keys },
  { name: "access", title: "Access", module: access },
];
const EDITED = "dialog[open][data-edited]";
const THEMES = { "": "System theme", light: "Light theme", dark: "Dark theme" };

const store = new Store();
const overview = new Overview(store);
const main = document.getElementById("page");
const banner = h("div", { class: "banner", role: "alert" });
let shown = null; // {name, context, unmount}
let isLeaving = false; // whether the user is being asked to discard a dialog's input

// Pages

function route() {
  const [name, ...rest] = location.hash.slice(2).split("/").map(decoded);
  const page = PAGES.find((each) => each.name === name);
  if (!page) {
    location.replace(`#/${PAGES[0].name}`);
    return;
  }
  if (shown?.name === name && shown.context.onpath) {
    shown.context.path = rest;
    shown.context.onpath(rest);
    return;
  }
  mount(page, rest);
}

/** Follows a change of the URL, such as Back. A dialog belongs to the page on which it was opened, except the login. */
async function navigate({ oldURL }) {
  const dialogs = 'dialog:not([aria-label="Log in"])';
  if (!document.querySelector(EDITED)) {
    closeDialogs(dialogs);
    route();
    return;
  }
  history.pushState(null, "", oldURL);
  if (isLeaving) return;
  isLeaving = true;
  const discards = await askToDiscard();
  isLeaving = false;
  if (!discards) return;
  closeDialogs(dialogs);
  history.back();
}

function mount(page, path) {
  shown?.unmount?.();
  overview.start();
  const context = {
    store,
    overview,
    path,
    onpath: null,
    go: (...next) => {
      location.hash = ["#", page.name, ...next.map(encodeURIComponent)].join("/").replace("#//", "#/");
    },
  };
  shown = { name: page.name, context, unmount: null };
  document.title = `${page.title} · kvstore`;
  for (const link of document.querySelectorAll("#nav a")) {
    if (link.dataset.page === page.name) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const element = h("div", { class: `page page-${page.name}` });
  main.replaceChildren(banner, element);
  try {
    shown.unmount = page.module.mount(element, context);
  } catch (error) {
    element.replaceChildren(h("p", { class: "notice bad" }, `This page cannot be shown: ${error.message}`));
    console.error(error);
  }
}

function remount() {
  if (shown)
    mount(
      PAGES.find((page) => page.name === shown.name),
      shown.context.path,
    );
}

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

// Login

let asking = null;
let isNeeded = false;

function askLogin() {
  asking ??= ask({
    title: "Log in",
    text: "Enter the name and password of a user of this cluster.",
    fields: [
      { name: "name", label: "User", required: true },
      { name: "password", label: "Password", type: "password" },
    ],
    action: "Log in",
    submit: ({ name, password }) => store.login(name, password),
    keepsInput: false,
  }).then(() => {
    asking = null;
  });
}

/** Removes the data of the previous user from everywhere but the page. If a login merely expires, a dialog with unsaved
 *  input stays open, so that the user can log in again and save it. */
function forget() {
  overview.stop();
  closeDialogs("dialog:not([data-edited])");
}

function closeDialogs(selector) {
  for (const dialog of document.querySelectorAll(selector)) dialog.close();
}

function logOut() {
  closeDialogs("dialog");
  show(document.getElementById("toasts"));
  store.logout();
}

store.addEventListener("session", () => {
  isNeeded = false;
  forget();
  remount();
  drawFoot();
});

store.addEventListener("login", () => {
  isNeeded = true;
  if (asking) overview.stop();
  else forget();
  if (shown.name !== "status") {
    shown.unmount?.();
    shown.unmount = shown.context.onpath = null;
    const button = h("button", { class: "primary", onclick: askLogin }, "Log in");
    main.replaceChildren(h("div", { class: "empty logged-out" }, h("p", {}, "You are not logged in."), button));
  }
  drawFoot();
  askLogin();
});

// The state of the connection, which applies to all pages

let leaderlessAt = 0;

function drawBanner() {
  const isLeaderless = overview.members.length > 0 && overview.leader === "0";
  leaderlessAt = isLeaderless ? leaderlessAt || Date.now() : 0;
  const state = !store.connected ? "lost" : !store.isLive ? "interrupted" : isLeaderless ? "leaderless" : "";
  if (state === main.dataset.connection) return;
  main.dataset.connection = state;
  const since = (ms) => [` since ${time(ms)} (`, ago(ms), "). "];
  const texts = {
    lost: [h("b", {}, "No connection to the store"), since(store.heardAt), "Gray data is outdated. Reconnecting…"],
    interrupted: [
      h("b", {}, "No updates"),
      since(store.heardAt),
      "Gray data is outdated. The member responds, but its WebSockets fail. Reconnecting…",
    ],
    leaderless: [h("b", {}, "No leader"), since(leaderlessAt), "Gray data may be outdated, and changes fail."],
  };
  show(banner, state ? h("p", { class: "notice bad" }, icon("warning"), h("span", {}, texts[state])) : null);
  if (!store.isLive) closeDialogs("dialog.sheet"); // it would cover the banner with outdated details
}

// The footer: the member, the user and the theme

const foot = document.getElementById("foot");

function drawFoot() {
  const theme = document.documentElement.dataset.theme ?? "";
  const away = store.member !== HOME;
  const state = store.connected ? (away ? "moved" : "connected") : "lost";
  const host = IS_KVCTL ? location.host : store.member.replace(/^https?:\/\//, "");
  show(
    foot,
    h(
      "div",
      {
        class: "member",
        "data-state": state,
        role: "status",
        title: store.connected ? `Connected to ${host}` : "No member is reachable",
      },
      h("span", { class: "dot" }),
      h("span", { class: "member-name" }, store.connected ? host : "Reconnecting…"),
    ),
    store.user
      ? h(
          "button",
          store.hasToken
            ? { class: "quiet log-out", title: "Log out", onclick: logOut }
            : { class: "quiet", title: "Log in as another user", onclick: askLogin },
          icon("user"),
          store.hasToken && "Log out",
          h("span", {}, store.user),
        )
      : isNeeded && h("button", { class: "quiet", title: "Log in", onclick: askLogin }, icon("user"), h("span", {}, "Log in")),
    h(
      "button",
      {
        class: "quiet",
        title: `${THEMES[theme]} (click to change)`,
        "aria-label": `${THEMES[theme]} (click to change)`,
        onclick: nextTheme,
      },
      icon("theme"),
      h("span", {}, THEMES[theme]),
    ),
  );
}

function nextTheme() {
  const names = Object.keys(THEMES);
  const root = document.documentElement;
  const next = names[(names.indexOf(root.dataset.theme ?? "") + 1) % names.length];
  root.dataset.theme = next;
  try {
    localStorage.setItem("theme", next);
  } catch {
    // storage is blocked, so the choice lasts only until the page is reloaded
  }
  drawFoot();
}

store.addEventListener("user", drawFoot);

let member = HOME;

store.addEventListener("state", () => {
  drawFoot();
  drawBanner();
  if (![member, HOME].includes(store.member))
    toast(`${location.host} is not responding. Switched to ${new URL(store.member).host}.`);
  member = store.member;
});

overview.addEventListener("change", () => {
  const urls = overview.members
    .flatMap((member) => member.urls)
    .filter((url) => url.startsWith(location.protocol));
  if (!IS_KVCTL && urls.length) store.others(urls.map((url) => new URL(url).origin));
  markPage("cluster", overview.members.length > 0 && cluster.problems(overview).length > 0);
  drawBanner();
});

function markPage(name, hasProblem) {
  const link = document.querySelector(`#nav a[data-page="${name}"]`);
  link.toggleAttribute("data-problem", hasProblem);
  link.title = hasProblem ? "Needs attention" : "";
}

document
  .getElementById("nav")
  .replaceChildren(
    ...PAGES.map((page) =>
      h("a", { href: `#/${page.name}`, "data-page": page.name }, icon(page.name), h("span", {}, page.title)),
    ),
  );
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
addEventListener("hashchange", navigate);
addEventListener("beforeunload", (event) => document.querySelector(EDITED) && event.preventDefault());
drawFoot();
if (IS_KVCTL) {
  status.onReport((report) => markPage("status", !report.ok));
  status.poll();
}
route();
