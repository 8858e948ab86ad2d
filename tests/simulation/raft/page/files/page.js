// Advances the simulated cluster (world.py), draws it, and forwards the user's actions to it.
import { h, show, svg, toast } from "./dom.js";

const SPEEDS = { Pause: 0, Slow: 1.2, Normal: 4, Fast: 20 }; // Raft ticks per second
const ENTRIES = 20;
const LINES = 200;
const BEFORE_THE_END = 30; // ticks that are shown before an invariant violation
const ROLES = { pre_candidate: "candidate", down: "crashed" };
const roleOf = (member) => ROLES[member.role] ?? member.role;
const plural = (count, one, more) => `${count.toLocaleString("en")} ${count === 1 ? one : more}`;
const $ = (id) => document.getElementById(id);

let state; // the result of World.state()
let isBusy = true; // the cluster is being created or advanced
let run = {}; // {seed, faults, bug}: the arguments of the current World
let speed = "Normal";
let clock = 0; // ticks
let sent = []; // the messages in flight, as [from, to, kind, when, arrives]
const marks = {}; // member ID -> its position and SVG elements
const wires = new Map(); // link, such as "1-2" -> its SVG element

const worker = new Worker(new URL("worker.js", import.meta.url), { type: "module" });
const pendingRequests = new Map(); // request number -> the callbacks that wait for its response
let requestCount = 0;

/** Calls one of the functions in worker.js, and returns a promise of its result. */
function ask(...args) {
  requestCount += 1;
  worker.postMessage([requestCount, ...args]);
  return new Promise((resolve, reject) => pendingRequests.set(requestCount, { resolve, reject }));
}
worker.onmessage = ({ data: [number, error, value] }) => {
  const { resolve, reject } = pendingRequests.get(number);
  pendingRequests.delete(number);
  error ? reject(new Error(error)) : resolve(value);
};
const failed = (error) => notice("bad", `The simulator failed: ${error.message ?? error}`);
worker.onerror = failed;

async function begin() {
  notice("info", "Loading Python, 5 MB …");
  const bugs = Object.entries(JSON.parse(await ask("bugs")));
  show($("bugs").elements.bug, ...bugs.map(([name, text]) => h("option", { value: name }, text)));
  const given = new URLSearchParams(location.hash.slice(1));
  await open({
    seed: Number(given.get("seed")) || Math.ceil(Math.random() * 9999),
    faults: given.has("faults"),
    bug: given.get("bug") ?? "",
    acts: given.get("acts") ?? "[]",
  });
  let last = performance.now();
  requestAnimationFrame(function frame(at) {
    advance(Math.min(at - last, 100) / 1000).catch(failed);
    last = at;
    requestAnimationFrame(frame);
  });
}

/** Replaces the cluster with a new one, and fast-forwards it to the tick `from`. */
async function open(wanted, from = 0) {
  isBusy = true;
  run = wanted;
  const { seed, faults = false, bug = "", acts = "[]" } = wanted;
  ask("open", { seed, faults, bug, acts });
  state = JSON.parse(await ask("advance", from));
  isBusy = false;
  show($("told"));
  clock = from;
  sent = [];
  place(state.members.map((member) => member.id));
  const text = $("bugs").querySelector(`[value="${CSS.escape(bug)}"]`)?.textContent;
  if (bug) notice("warn", `This cluster runs with an injected bug: ${text}`);
  else if (faults) notice("info", `Injecting random faults from seed ${seed}.`);
  else notice();
  draw();
}

async function advance(seconds) {
  drawMessages();
  if (isBusy || state.ended) return;
  clock += seconds * SPEEDS[speed];
  if (clock <= state.now) return;
  isBusy = true;
  const startedRun = run;
  const nextState = JSON.parse(await ask("advance", clock));
  if (run !== startedRun) return; // another cluster was opened meanwhile
  state = nextState;
  isBusy = false;
  if (state.ended) clock = state.now;
  draw();
}

async function act(name, ...members) {
  state = JSON.parse(await ask("act", name, ...members));
  draw();
}

// Drawing

function place(ids) {
  const links = ids.flatMap((one) => ids.filter((other) => other > one).map((other) => [one, other]));
  ids.forEach((id, at) => {
    const angle = (2 * Math.PI * at) / ids.length - Math.PI / 2;
    marks[id] = { x: 210 + 128 * Math.cos(angle), y: 170 + 118 * Math.sin(angle) };
  });
  wires.clear();
  const clickable = (label, action, ...children) =>
    svg("g", { role: "button", tabindex: 0, "aria-label": label, onclick: action, onkeydown: (event) => {
      if (event.key === "Enter" || event.key === " ") { event.preventDefault(); action(); }
    } }, ...children);
  show($("stage"),
    ...links.map(([one, other]) => {
      const d = `M${marks[one].x} ${marks[one].y}L${marks[other].x} ${marks[other].y}`;
      const wire = clickable(`Link between n${one} and n${other}`, () => act("link", one, other),
        svg("path", { d }), svg("path", { d, class: "reach" }));
      wire.classList.add("wire");
      wires.set(`${one}-${other}`, wire);
      return wire;
    }),
    svg("g", { id: "sent" }),
    ...ids.map((id) => {
      const { x, y } = marks[id];
      const name = svg("text", { x, y: y + 2 }, `n${id}`);
      const term = svg("text", { x, y: y + 15, class: "term" });
      const role = svg("text", { x, y: y + 42, class: "role" });
      const mark = clickable(`Member n${id}`, () => act("crash", id), svg("circle", { cx: x, cy: y, r: 27 }), name, term, role);
      mark.classList.add("member-mark");
      Object.assign(marks[id], { mark, term, role });
      return mark;
    }));
}

function draw() {
  sent.push(...state.sent);
  state.sent = [];
  for (const member of state.members) {
    const { mark, term, role } = marks[member.id];
    mark.dataset.role = member.role;
    term.textContent = `term ${member.term}`;
    role.textContent = [member.role === "follower" ? "" : roleOf(member), member.slow && "slow disk", member.paused && "paused"].filter(Boolean).join(", ");
  }
  const cut = new Set(state.cut.map(([a, b]) => `${Math.min(a, b)}-${Math.max(a, b)}`));
  for (const [name, wire] of wires) wire.toggleAttribute("data-cut", cut.has(name));
  drawLogs(cut);
  drawTrace();
  $("summary").textContent = [
    plural(state.committed, "entry committed", "entries committed"),
    plural(state.terms, "leader so far", "leaders so far"),
    plural(state.checks, "step checked", "steps checked"),
  ].join(", ");
  if (state.violation && !state.isEndShown) {
    notice("bad", h("b", {}, "A check failed: "), h("code", {}, state.violation), state.rule && h("p", {}, `Violated invariant: ${state.rule}.`));
    state.isEndShown = true;
  } else if (state.ended && !state.isEndShown) {
    notice("good", state.ended);
    state.isEndShown = true;
  }
}

function drawLogs(cut) {
  const newest = Math.max(ENTRIES, ...state.members.flatMap((member) => member.log.map(([index]) => index)));
  const ids = state.members.map((member) => member.id);
  const isolated = (id) => ids.every((other) => other === id || cut.has(`${Math.min(id, other)}-${Math.max(id, other)}`));
  const toggle = (name, id, label, pressed) =>
    h("button", { class: "small", "aria-pressed": String(pressed), "data-act": `${name} ${id}` }, label);
  const rows = state.members.map((member) =>
    h("div", { class: "log-row" },
      h("div", {}, h("b", {}, `n${member.id}`), h("small", {}, roleOf(member))),
      h("div", { class: "actions" },
        toggle("crash", member.id, member.role === "down" ? "Start" : "Crash", member.role === "down"),
        toggle("isolate", member.id, isolated(member.id) ? "Reconnect" : "Isolate", isolated(member.id)),
        toggle("slow", member.id, "Slow disk", member.slow)),
      h("div", { class: "log" }, member.log
        .filter(([index]) => index > newest - ENTRIES)
        .map(([index, term, level]) => h("span", {
          class: "entry", "data-level": level, "data-color": term % 7, title: `entry ${index} of term ${term}: ${level}`,
          style: { "grid-column": String(index - newest + ENTRIES) },
        }, term)))));
  const html = rows.map((row) => row.outerHTML).join("");
  if (html === drawLogs.last) return; // redrawing would replace a button during a click
  drawLogs.last = html;
  const focused = document.activeElement?.dataset?.act;
  show($("logs"), ...rows);
  if (focused) $("logs").querySelector(`[data-act="${focused}"]`)?.focus();
}

const KINDS = [
  ["leads", /=> leader/],
  ["fault", /crash|cut|isolated|slow|lost its quorum|partition:|paused|clogged/],
  ["vote", /grants|refuses|=> (pre_)?candidate|=> follower/],
];

function drawTrace() {
  const list = $("told");
  for (const line of state.trace) {
    const kind = KINDS.find(([, pattern]) => pattern.test(line))?.[0];
    list.prepend(h("li", { "data-kind": kind }, line.replace(/^ *([\d.]+)\d{3}  /, "$1  ")));
  }
  state.trace = [];
  while (list.children.length > LINES) list.lastChild.remove();
}

function drawMessages() {
  sent = sent.filter(([, , , , arrives]) => arrives > clock);
  const dots = sent.filter(([from, to, , when]) => from !== to && when <= clock).map(([from, to, kind, when, arrives]) => {
    const share = (clock - when) / (arrives - when);
    const isCut = wires.get(`${Math.min(from, to)}-${Math.max(from, to)}`)?.hasAttribute("data-cut");
    if (isCut && share > 0.5) return null;
    const [a, b] = [marks[from], marks[to]];
    return svg("circle", { class: `sent sent-${kind}`, cx: a.x + (b.x - a.x) * share, cy: a.y + (b.y - a.y) * share, r: kind === "beat" ? 2.6 : 4.6 });
  });
  show($("sent"), ...dots);
}

function notice(kind, ...content) {
  show($("notice"), kind && h("p", { class: `notice ${kind}` }, h("span", {}, ...content.filter(Boolean))));
}

// User actions

$("write").onclick = () => {
  if (state.members.some((member) => member.role === "leader")) act("write");
  else toast("There is no leader at the moment. Wait for the election, or clear the faults.");
};
$("leader").onclick = () => {
  const leaders = state.members.filter((member) => member.role === "leader").sort((a, b) => b.term - a.term);
  if (leaders.length) act("isolate", leaders[0].id);
};
$("heal").onclick = () => act("heal");
$("logs").onclick = (event) => {
  const [name, id] = event.target.dataset.act?.split(" ") ?? [];
  if (name) act(name, Number(id));
};
show($("speed"), ...Object.keys(SPEEDS).map((name) => h("button", { "aria-pressed": String(name === speed), onclick: () => {
  speed = name;
  for (const each of $("speed").children) each.setAttribute("aria-pressed", String(each.textContent === name));
} }, name)));
$("faults").onsubmit = (event) => {
  event.preventDefault();
  open({ seed: Number(event.target.elements.seed.value) || 1, faults: true });
};
$("bugs").onsubmit = async (event) => {
  event.preventDefault();
  const { bug, find } = event.target.elements;
  find.disabled = isBusy = true;
  for (let seed = 1; ; seed += 1) {
    notice("info", `Searching for the bug with seed ${seed} …`);
    if (!(await ask("search", bug.value, seed))) continue;
    const wanted = { seed, faults: true, bug: bug.value };
    ask("open", wanted);
    const end = JSON.parse(await ask("advance", Infinity));
    await open(wanted, Math.max(0, end.now - BEFORE_THE_END));
    break;
  }
  find.disabled = false;
};
$("bugs").elements.play.onclick = () => open({ seed: run.seed, bug: $("bugs").elements.bug.value });
$("link").onclick = async () => {
  const { seed, faults, bug } = run;
  const wanted = new URLSearchParams({ seed, ...(faults && { faults: "" }), ...(bug && { bug }), acts: await ask("acts") });
  history.replaceState(null, "", `#${wanted}`);
  await navigator.clipboard?.writeText(location.href).catch(() => {});
  toast("This page's URL now replays the run, including your actions.");
};
$("theme").onclick = () => {
  const root = document.documentElement;
  const isDark = getComputedStyle(root).colorScheme === "dark" || (!root.dataset.theme && matchMedia("(prefers-color-scheme: dark)").matches);
  root.dataset.theme = isDark ? "light" : "dark";
  try { localStorage.setItem("theme", root.dataset.theme); } catch { /* storage is blocked */ }
};

begin().catch(failed);
