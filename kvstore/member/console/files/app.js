// The application shell: navigation, theme, login, and the connection indicator.
//
// A page is a module with mount(element, context), which fills the element and returns a cleanup function. The context has:
//   store            the store (store.js)
//   overview         the state of all members (overview.js)
//   path             the remaining URL segments: ["web"] at #/services/web
//   go(...path)      navigates to another path of the same page
//   onpath           an optional callback for path changes; without it, the page is mounted again

import { problems } from "./cluster.js";
import { ask, h, icon, show, toast } from "./dom.js";
import { Overview } from "./overview.js";
import { poll } from "./status.js";
import { HOME, Store } from "./store.js";

const IS_KVCTL = "status" in document.body.dataset; // whether `kvctl console` serves the page, instead of a member
const PAGES = [
  ...(IS_KVCTL ? [{ name: "status", title: "Status" }] : []),
  { name: "services", title: "Services" },
  { name: "cluster", title: "Cluster" },
  { name: "keys", title: "Keys" },
  { name: "access", title: "Access" },
];
const THEMES = { "": "System theme", light: "Light theme", dark: "Dark theme" };

const store = new Store();
const overview = new Overview(store);
const main = document.getElementById("page");
let shown = null; // {name, context, unmount}

// Pages

async function route() {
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
  await mount(page, rest);
}

async function mount(page, path) {
  shown?.unmount?.();
  const context = {
    store,
    overview,
    path,
    onpath: null,
    go: (...next) => {
      location.hash = ["#", page.name, ...next.map(encodeURIComponent)].join("/").replace("#//", "#/");
    },
  };
  const mine = { name: page.name, context, unmount: null };
  shown = mine;
  document.title = `${page.title} · kvstore`;
  for (const link of document.querySelectorAll("#nav a")) {
    if (link.dataset.page === page.name) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const element = h("div", { class: `page page-${page.name}` });
  main.replaceChildren(element);
  try {
    const module = await import(`./${page.name}.js`);
    if (shown === mine) mine.unmount = module.mount(element, context);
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
  }).then((done) => {
    asking = null;
    drawFoot();
    if (done) {
      overview.start();
      remount();
    }
  });
}

store.addEventListener("login", () => {
  isNeeded = true;
  drawFoot();
  askLogin();
});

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
            ? { class: "quiet", title: "Log out", onclick: () => store.logout() }
            : { class: "quiet", title: "Log in as another user", onclick: askLogin },
          icon("user"),
          h("span", {}, store.user),
        )
      : isNeeded && h("button", { class: "quiet", onclick: askLogin }, icon("user"), h("span", {}, "Log in")),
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

store.addEventListener("state", () => {
  drawFoot();
  if (store.connected && store.member !== HOME)
    toast(`${location.host} is not responding. Switched to ${new URL(store.member).host}.`);
});

overview.addEventListener("change", () => {
  const urls = overview.members
    .flatMap((member) => member.urls)
    .filter((url) => url.startsWith(location.protocol));
  if (!IS_KVCTL) store.others(urls.map((url) => new URL(url).origin));
  markPage("cluster", overview.members.length > 0 && problems(overview).length > 0);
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
addEventListener("hashchange", route);
drawFoot();
overview.start();
if (IS_KVCTL) poll((report) => markPage("status", !report.ok));
route();
