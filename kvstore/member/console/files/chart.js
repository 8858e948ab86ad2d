// A chart of lines over time, as SVG.
//
//   const chart = new Chart({title: "Writes", unit: "/s", format: (value) => `${value}/s`});
//   element.append(chart.element);
//   chart.set([{name: "n1", color: 0, at: [seconds], values: [numbers]}]);      -1: nothing was measured

import { h, show, svg, time } from "./dom.js";

const HEIGHT = 150;
const LEFT = 62;
const BOTTOM = 20;
const TOP = 8;
const LONGEST_S = 3600;
const SHORTEST_S = 600;
const STEP_S = 15;
const GAP_S = 40; // a line is broken where samples are further apart

export class Chart {
  #format;
  #unit;
  #series = [];
  #end = 0;
  #span = LONGEST_S;

  constructor({ title, note = "", unit, format }) {
    this.#unit = unit;
    this.#format = format;
    this.now = h("span", { class: "chart-now" });
    this.picture = svg("svg", {
      class: "chart",
      role: "img",
      onpointermove: (event) => this.#point(event),
      onpointerleave: () => this.#leave(),
    });
    this.tip = h("div", { class: "chart-tip", hidden: true });
    this.element = h(
      "section",
      { class: "card chart-card", "aria-label": title },
      h("div", { class: "chart-head" }, h("h2", {}, title), note && h("small", {}, note), this.now),
      h("div", { class: "chart-box" }, this.picture, this.tip),
    );
    new ResizeObserver(() => this.#draw()).observe(this.picture);
  }

  set(series) {
    this.#series = series.map(coarser);
    this.#end = Math.max(Date.now() / 1000 - 5, ...series.map((each) => each.at.at(-1) ?? 0));
    const first = Math.min(...series.map((each) => each.at[0] ?? this.#end));
    this.#span = Math.min(LONGEST_S, Math.max(SHORTEST_S, this.#end - first));
    const last = this.#series.flatMap((each) => each.values.slice(-1)).filter((value) => value >= 0);
    this.now.textContent = last.length ? this.#format(Math.max(...last)) : "";
    this.picture.setAttribute("aria-label", `${this.now.textContent || "nothing measured"} at the moment`);
    this.#draw();
  }

  #draw() {
    const width = this.picture.clientWidth;
    if (!width) return;
    const highest = Math.max(0, ...this.#series.flatMap((each) => each.values));
    const step = niceStep(highest / 3);
    const top = Math.max(step, Math.ceil(highest / step) * step);
    this.scale = {
      x: (at) => LEFT + ((at - this.#end + this.#span) / this.#span) * (width - LEFT - 6),
      y: (value) => HEIGHT - BOTTOM - (value / top) * (HEIGHT - BOTTOM - TOP),
    };
    const { x, y } = this.scale;
    const lines = [];
    for (let value = 0; value <= top * 1.001; value += step) {
      lines.push(
        svg("line", { class: "grid", x1: LEFT, x2: width, y1: y(value), y2: y(value) }),
        svg("text", { x: LEFT - 7, y: y(value) + 4, "text-anchor": "end" }, short(value) + this.#unit),
      );
    }
    const every = [60, 120, 300, 600, 900, 1800].find((each) => (this.#span / each) * 90 < width);
    for (let at = Math.ceil((this.#end - this.#span) / every) * every; at <= this.#end; at += every) {
      if (x(at) > LEFT + 12 && x(at) < width - 14) {
        lines.push(
          svg("text", { x: x(at), y: HEIGHT - 4, "text-anchor": "middle" }, time(at * 1000).slice(-8, -3)),
        );
      }
    }
    this.cursor = svg("line", { class: "cursor", y1: TOP, y2: HEIGHT - BOTTOM, visibility: "hidden" });
    const alone = this.#series.length === 1;
    const drawn = this.#series.flatMap((each) => {
      const { line, area } = paths(each, x, y, y(0));
      return [
        alone && svg("path", { class: "area", "data-color": each.color, d: area }),
        svg("path", { class: "line", "data-color": each.color, d: line }),
      ];
    });
    this.picture.setAttribute("viewBox", `0 0 ${width} ${HEIGHT}`);
    show(this.picture, lines, drawn, this.cursor);
  }

  #point(event) {
    const box = this.picture.getBoundingClientRect();
    const wanted =
      this.#end - this.#span + ((event.clientX - box.left - LEFT) / (box.width - LEFT - 6)) * this.#span;
    const found = this.#series
      .map((each) => ({ each, index: nearest(each.at, wanted) }))
      .filter(({ each, index }) => index >= 0 && Math.abs(each.at[index] - wanted) < GAP_S);
    if (!found.length) {
      this.#leave();
      return;
    }
    const at = found[0].each.at[found[0].index];
    const x = this.scale.x(at);
    this.cursor.setAttribute("x1", x);
    this.cursor.setAttribute("x2", x);
    this.cursor.setAttribute("visibility", "visible");
    show(
      this.tip,
      h("small", {}, time(at * 1000)),
      found.map(({ each, index }) => {
        const value = each.values[index];
        const more = each.more?.[index] ?? -1;
        return h(
          "div",
          {},
          h("i", { class: "key", "data-color": each.color }),
          h("span", {}, each.name),
          h("b", {}, value < 0 ? "–" : this.#format(value)),
          more >= 0 && h("small", {}, `99 %: ${this.#format(more)}`),
        );
      }),
    );
    this.tip.hidden = false;
    this.tip.style.left = `${Math.min(Math.max(0, x + 12), box.width - this.tip.offsetWidth - 4)}px`;
  }

  #leave() {
    this.tip.hidden = true;
    this.cursor?.setAttribute("visibility", "hidden");
  }
}

/** Smooths a series by averaging it over 15-second intervals. */
function coarser({ at, values, more, ...others }) {
  const found = { ...others, at: [], values: [], more: [] };
  for (let first = 0; first < at.length;) {
    let next = first;
    while (next < at.length && Math.floor(at[next] / STEP_S) === Math.floor(at[first] / STEP_S)) next += 1;
    found.at.push(at[next - 1]);
    found.values.push(mean(values.slice(first, next)));
    found.more.push(more ? Math.max(...more.slice(first, next)) : -1);
    first = next;
  }
  return found;
}

function mean(values) {
  const measured = values.filter((value) => value >= 0);
  return measured.length ? measured.reduce((sum, value) => sum + value, 0) / measured.length : -1;
}

function paths({ at, values }, x, y, floor) {
  let line = "";
  let area = "";
  let before = null;
  for (let index = 0; index < at.length; index += 1) {
    if (values[index] < 0) continue;
    const place = `${x(at[index]).toFixed(1)} ${y(values[index]).toFixed(1)}`;
    if (before === null || at[index] - before > GAP_S) {
      if (before !== null) area += `L${x(before).toFixed(1)} ${floor}Z`;
      line += `M${place}`;
      area += `M${x(at[index]).toFixed(1)} ${floor}L${place}`;
    } else {
      line += `L${place}`;
      area += `L${place}`;
    }
    before = at[index];
  }
  return { line, area: before === null ? "" : `${area}L${x(before).toFixed(1)} ${floor}Z` };
}

function nearest(at, wanted) {
  let best = -1;
  for (let index = 0; index < at.length; index += 1) {
    if (best < 0 || Math.abs(at[index] - wanted) < Math.abs(at[best] - wanted)) best = index;
  }
  return best;
}

/** Rounds up to the next of 1, 2, 5, 10, 20, … */
function niceStep(least) {
  if (least <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(least));
  return [1, 2, 5, 10].map((each) => each * power).find((each) => each >= least * 0.999);
}

function short(value) {
  if (value >= 1000) return `${+(value / 1000).toFixed(1)}k`;
  return `${+value.toFixed(3)}`;
}
