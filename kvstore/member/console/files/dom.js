// Helpers for elements, tables, dialogs and toasts. Data from the store is always inserted as text: no function here
// accepts HTML.
//
//   h("button", {class: "primary", onclick: save}, "Save")      an element
//   show(element, ...children)                                  replaces its children
//   new Table({label, columns, key, open}).set(items)           a table that can have 100,000 rows
//   await ask({title, text, fields, action})                    a dialog: the fields' values, or null
//   toast("Saved"), toast(error)                                a message that disappears automatically

const SVG = "http://www.w3.org/2000/svg";
const SAFE_LINK = /^(#|\/(?!\/)|https?:\/\/)/;

/** Creates an element. In `properties`, on… keys are listeners, style is an object, value and similar keys are DOM
 *  properties, and the rest are attributes. A property or child that is null, undefined or false is skipped. Children
 *  are nodes, strings, or arrays of them. */
export function h(tag, properties = {}, ...children) {
  return fill(document.createElement(tag), properties, children);
}

/** Creates an SVG element, like h(). */
export function svg(tag, properties = {}, ...children) {
  return fill(document.createElementNS(SVG, tag), properties, children);
}

function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "style")
      Object.entries(value).forEach(([key, text]) => element.style.setProperty(key, text));
    else if (name === "value" || name === "checked" || name === "indeterminate") element[name] = value;
    else if (name === "href" && !SAFE_LINK.test(value)) continue;
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...wanted(children));
  return element;
}

/** Replaces all children of an element. */
export function show(element, ...children) {
  element.replaceChildren(...wanted(children));
}

/** Replaces an element's children only if `data` has changed, because a redraw loses the keyboard focus. */
export function redraw(element, data, children) {
  const seen = JSON.stringify(data);
  if (seen !== element.seen) show(element, children());
  element.seen = seen;
}

function wanted(children) {
  return children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false && child !== "");
}

const ICONS = {
  status: "M3 12h4l3-7 4 14 3-7h4",
  services: "M4 6h16v5H4zM4 13h16v5H4zM7 8.5h.01M7 15.5h.01",
  cluster:
    "M12 4v5M12 9l-6 6M12 9l6 6M12 4h.01M6 17a2 2 0 1 0 0-4 2 2 0 0 0 0 4ZM18 17a2 2 0 1 0 0-4 2 2 0 0 0 0 4ZM12 7a2 2 0 1 0 0-4 2 2 0 0 0 0 4Z",
  keys: "M14.5 13a4.5 4.5 0 1 0-4.3-3.2L4 16v4h4v-2h2v-2h2l1-1.2c.5.1 1 .2 1.5.2ZM15.5 8.5h.01",
  access: "M12 4l7 3v5c0 4-3 7-7 8.5C8 19 5 16 5 12V7zM9.5 12l2 2 3.5-4",
  theme: "M12 4a8 8 0 1 0 0 16zM12 4a8 8 0 0 1 0 16",
  search: "M10.5 17a6.5 6.5 0 1 0 0-13 6.5 6.5 0 0 0 0 13ZM15.5 15.5 20 20",
  close: "M6 6l12 12M18 6 6 18",
  back: "M14 6l-6 6 6 6",
  more: "M9 6l6 6-6 6",
  user: "M12 12a4 4 0 1 0 0-8 4 4 0 0 0 0 8ZM5 20c.6-3.5 3.3-5.5 7-5.5s6.4 2 7 5.5",
  warning: "M12 4 3 19.5h18zM12 10v4M12 16.800h.01",
  check: "M5 12.5l4.5 4.5L19 7.5",
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  edit: "M5 19l1-4L16.5 4.5l3 3L9 18z",
  trash: "M5 7h14M10 7V4.5h4V7M7 7l1 13h8l1-13",
  lock: "M6 11h12v9H6zM8.5 11V8a3.5 3.5 0 0 1 7 0v3",
  plus: "M12 5v14M5 12h14",
};

/** Returns one of ICONS. Icons are hidden from screen readers, so add a visible label or an aria-label. */
export function icon(name) {
  return svg(
    "svg",
    { class: "icon", viewBox: "0 0 24 24", "aria-hidden": "true" },
    svg("path", { d: ICONS[name] }),
  );
}

/** "3 s", "12 min", "1 d 9 h": how long ago a time in milliseconds was, or how long a duration is. */
export function duration(ms, units = 2) {
  let left = Math.max(0, Math.round(ms / 1000));
  const parts = [];
  for (const [unit, size] of [
    ["d", 86400],
    ["h", 3600],
    ["min", 60],
    ["s", 1],
  ]) {
    const count = Math.floor(left / size);
    left -= count * size;
    if (count) parts.push(`${count} ${unit}`);
    else if (parts.length) break;
  }
  return parts.slice(0, units).join(" ") || "0 s";
}

/** Shows how long ago a time in milliseconds was, in its largest unit, and keeps updating while it is on the page. */
export function ago(ms) {
  return h(
    "time",
    { "data-since": ms, title: new Date(ms).toLocaleString("en-GB") },
    duration(Date.now() - ms, 1),
  );
}

setInterval(() => {
  for (const each of document.querySelectorAll("time[data-since]")) {
    const shown = duration(Date.now() - each.dataset.since, 1);
    if (each.textContent !== shown) each.textContent = shown;
  }
}, 1000);

/** Formats a number of bytes, such as "1.5 GiB". */
export function size(count) {
  if (count === 1) return "1 byte";
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  let step = 0;
  while (count >= 1024 && step < units.length - 1) {
    count /= 1024;
    step += 1;
  }
  return `${step && count < 10 ? count.toFixed(1) : Math.round(count)} ${units[step]}`;
}

const numbers = new Intl.NumberFormat("en");

/** Formats a number with thousands separators, such as "12,000". */
export function number(value) {
  return numbers.format(value);
}

/** Formats a time as "14:02:31", preceded by the date if it is not today. */
export function time(ms) {
  const at = new Date(ms);
  const clock = at.toLocaleTimeString("en-GB");
  return at.toDateString() === new Date().toDateString()
    ? clock
    : `${at.toLocaleDateString("en-GB", { day: "numeric", month: "short" })} ${clock}`;
}

/** Shows a message that disappears automatically. An Error is styled as an error and stays longer. */
export function toast(message) {
  const failed = message instanceof Error;
  const shown = h(
    "div",
    { class: failed ? "toast bad" : "toast" },
    icon(failed ? "warning" : "check"),
    h("span", {}, failed ? message.message : message),
  );
  document.getElementById("toasts").append(shown);
  setTimeout(() => shown.remove(), failed ? 10_000 : 4_000);
}

/** Opens a dialog and returns the values of its fields, or null if it was dismissed.
 *  `fields` is [{name, label, type, value, required, help, options, hidden}], where type is an input type, "textarea", or
 *  "select" with options. `children` adds custom nodes, and `action` is the label of the submit button.
 *  submit(values) may be async. If it throws, the dialog shows the error and stays open.
 *  Escape asks before it discards the user's input, unless `keepsInput` is false. */
export function ask({
  title,
  text,
  fields = [],
  children = [],
  action = "OK",
  danger = false,
  submit = null,
  keepsInput = true,
}) {
  return new Promise((resolve) => {
    const inputs = new Map(fields.map((field) => [field.name, input(field)]));
    const problem = h("p", { class: "notice bad", role: "alert", hidden: true });
    const button = h("button", { class: danger ? "danger" : "primary", type: "submit" }, action);
    let result = null;
    const form = h(
      "form",
      { onsubmit: send, oninput: () => dialog.toggleAttribute("data-edited", keepsInput) },
      h("h2", {}, title),
      text && h("p", {}, text),
      fields.map((field) =>
        h(
          "label",
          { hidden: field.hidden },
          h("span", {}, field.label),
          inputs.get(field.name),
          field.help && h("small", {}, field.help),
        ),
      ),
      children,
      problem,
      h(
        "div",
        { class: "actions" },
        h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"),
        button,
      ),
    );
    // The key itself is intercepted, because browsers do not let a page prevent two cancel events in a row, and because
    // one Escape closes all dialogs that were opened without a click between them.
    const onkeydown = (event) => event.key === "Escape" && !event.isComposing && dismiss(event);
    const dialog = h("dialog", { "aria-label": title, onclose: closed, oncancel: dismiss, onkeydown }, form);
    document.body.append(dialog);
    dialog.showModal();

    async function dismiss(event) {
      if (!event.cancelable) return;
      event.preventDefault();
      if (!dialog.hasAttribute("data-edited") || (await askToDiscard())) dialog.close();
    }

    async function send(event) {
      event.preventDefault();
      const values = Object.fromEntries(
        [...inputs].map(([name, each]) => [name, each.type === "checkbox" ? each.checked : each.value]),
      );
      button.disabled = true;
      try {
        await submit?.(values);
        result = values;
        dialog.close();
      } catch (error) {
        problem.textContent = error.message;
        problem.hidden = false;
        dialog.scrollTop = dialog.scrollHeight;
      } finally {
        button.disabled = false;
      }
    }

    function closed() {
      dialog.remove();
      resolve(result);
    }
  });
}

/** Returns whether the user agrees to lose the input of a dialog. */
export async function askToDiscard() {
  return Boolean(await ask({ title: "Discard your changes?", action: "Discard", danger: true }));
}

/** Opens a read-only dialog with a close button. Returns a function that closes it. */
export function sheet(title, ...children) {
  const close = () => dialog.close();
  const dialog = h(
    "dialog",
    {
      class: "sheet",
      "aria-label": title,
      onclose: () => dialog.remove(),
      onclick: (event) => event.target === dialog && close(),
    },
    h(
      "div",
      { class: "sheet-body", tabindex: "-1", autofocus: true },
      h(
        "div",
        { class: "sheet-head" },
        h("h2", {}, title),
        h("button", { class: "quiet", "aria-label": "Close", onclick: close }, icon("close")),
      ),
      children,
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
  return close;
}

function input({ name, type = "text", value = "", required = false, options = [] }) {
  if (type === "select") {
    return h(
      "select",
      { name, required, value },
      options.map((option) => h("option", { value: option, selected: option === value }, option)),
    );
  }
  if (type === "textarea") return h("textarea", { name, required, value, rows: 8, spellcheck: "false" });
  if (type === "checkbox") return h("input", { name, type, checked: value });
  return h("input", {
    name,
    type,
    required,
    value,
    autocomplete: type === "password" ? "current-password" : "off",
    spellcheck: "false",
  });
}

/** A table that has elements only for the rows in view. Arrow keys, Page Up and Down, Home and End move in it, and Enter
 *  or a click opens a row.
 *
 *  columns: [{name, label, width, render(item)}]; width as in CSS grid, render returns a text or a node. On a phone a row
 *  has the height and the places that console.css gives `.table[data-name] [data-column]`.
 *  key(item) identifies an item. open(item) is called for the selected row; without it, rows cannot be selected.
 */
export class Table {
  #columns;
  #key;
  #open;
  #items = [];
  #rows = new Map(); // key -> {item, element}
  #current = -1;
  #opened = null;
  #pending = 0;
  height = 0; // of a row, in pixels

  constructor({ name = "", label, columns, key, open = null, empty = "Nothing to show." }) {
    this.#columns = columns;
    this.#key = key;
    this.#open = open;
    this.head = h(
      "div",
      { class: "table-head", role: "row" },
      columns.map((column) => h("div", { role: "columnheader", "data-column": column.name }, column.label)),
    );
    this.space = h("div", { class: "table-space", role: "rowgroup" });
    this.empty = h("div", { class: "empty", hidden: true }, empty);
    this.element = h(
      "div",
      {
        class: "table",
        role: "grid",
        tabindex: "0",
        "aria-label": label,
        "data-name": name,
        onkeydown: (event) => this.#pressed(event),
        onscroll: () => this.#soon(),
      },
      this.head,
      this.space,
      this.empty,
    );
    this.element.style.setProperty(
      "--columns",
      columns.map((column) => column.width ?? "minmax(0, 1fr)").join(" "),
    );
    new ResizeObserver(() => {
      this.height = parseFloat(getComputedStyle(this.element).getPropertyValue("--row"));
      this.#soon();
    }).observe(this.element);
  }

  /** Shows these items, in this order. An item that is the same object as before is not drawn again. */
  set(items) {
    const current = this.#current >= 0 ? this.#key(this.#items[this.#current]) : null;
    this.#items = items;
    this.#current = current === null ? -1 : items.findIndex((item) => this.#key(item) === current);
    this.element.setAttribute("aria-rowcount", items.length + 1);
    this.empty.hidden = items.length > 0;
    this.#soon();
  }

  /** Marks the row with this key as open, or no row if the key is null. */
  mark(key) {
    this.#opened = key;
    this.#soon();
  }

  /** Redraws all visible rows, to refresh time-dependent text. */
  redraw() {
    for (const row of this.#rows.values()) row.item = null;
    this.#soon();
  }

  #soon() {
    this.#pending ||= requestAnimationFrame(() => {
      this.#pending = 0;
      this.#draw();
    });
  }

  #draw() {
    const { element, space, height } = this;
    if (!height) return; // not on the page yet
    const first = Math.max(0, Math.floor(element.scrollTop / height) - 6);
    const last = Math.min(
      this.#items.length,
      Math.ceil((element.scrollTop + element.clientHeight) / height) + 6,
    );
    space.style.height = `${this.#items.length * height}px`;
    const seen = new Set();
    for (let index = first; index < last; index += 1) {
      const item = this.#items[index];
      const key = this.#key(item);
      seen.add(key);
      let row = this.#rows.get(key);
      if (!row) {
        row = {
          item: null,
          element: h("div", { class: "table-row", role: "row", onclick: () => this.#chosen(key) }),
        };
        this.#rows.set(key, row);
        space.append(row.element);
      }
      if (row.item !== item) {
        row.item = item;
        row.element.replaceChildren(
          ...this.#columns.map((column) =>
            h("div", { role: "gridcell", "data-column": column.name }, column.render(item)),
          ),
        );
      }
      row.element.style.transform = `translateY(${index * height}px)`;
      row.element.id ||= `row-${Math.random().toString(36).slice(2)}`;
      row.element.setAttribute("aria-rowindex", index + 2);
      row.element.classList.toggle("current", index === this.#current);
      row.element.setAttribute("aria-selected", key === this.#opened);
      if (index === this.#current) element.setAttribute("aria-activedescendant", row.element.id);
    }
    for (const [key, row] of this.#rows) {
      if (!seen.has(key)) {
        row.element.remove();
        this.#rows.delete(key);
      }
    }
  }

  #chosen(key) {
    this.#current = this.#items.findIndex((item) => this.#key(item) === key);
    this.#soon();
    if (this.#open && !getSelection().toString()) this.#open(this.#items[this.#current]);
  }

  #pressed(event) {
    if (event.target !== this.element) return;
    const page = Math.max(1, Math.floor(this.element.clientHeight / this.height) - 2);
    const steps = {
      ArrowDown: 1,
      ArrowUp: -1,
      PageDown: page,
      PageUp: -page,
      Home: -Infinity,
      End: Infinity,
    };
    if (event.key === "Enter" && this.#current >= 0) {
      this.#open?.(this.#items[this.#current]);
    } else if (event.key in steps && this.#items.length) {
      event.preventDefault();
      this.#current = Math.min(this.#items.length - 1, Math.max(0, this.#current + steps[event.key]));
      const top = this.#current * this.height;
      const room = this.element.clientHeight - this.head.offsetHeight - this.height;
      if (top < this.element.scrollTop) this.element.scrollTop = top;
      else if (top > this.element.scrollTop + room) this.element.scrollTop = top - room;
      this.#soon();
    }
  }
}
