// Access: whether authentication is on, its users and roles, and what each may read and write.

import { ask, h, icon, number, show, Table, toast } from "./dom.js";
import { keyFields, typedKey } from "./key-view.js";
import { base64, escaped, PERMISSION_DENIED, prefixEnd, unbase64 } from "./store.js";

const ROOT = "root";
const POLL_MS = 2000; // the API cannot watch users and roles
const TYPES = { READ: "read", WRITE: "write", READWRITE: "read and write" };
const SCOPES = { prefix: "keys that begin with", key: "the key", all: "all keys" };
const NO_KEY =
  "Nothing was changed, because the key or prefix is empty. To change an existing permission, enter its key or prefix.";
const EVERYTHING = { type: "READWRITE", key: Uint8Array.of(0), end: Uint8Array.of(0) };

async function permissions(store, role) {
  if (role === ROOT) return [EVERYTHING];
  const { perm = [] } = await store.call("/v3/auth/role/get", { role }, { again: true });
  return perm.map((each) => ({
    type: each.permType ?? "READ",
    key: unbase64(each.key),
    end: unbase64(each.range_end),
  }));
}

/** Sends several changes, which the API cannot make atomic, and reverts the earlier ones if one fails. A step is
 *  {request, undo}, each as [path below /v3/auth/, body]. Steps without an undo must come last. */
async function applyAll(store, steps) {
  const send = ([path, body]) => store.call(`/v3/auth/${path}`, body);
  for (const [at, { request }] of steps.entries()) {
    try {
      await send(request);
    } catch (error) {
      let isReverted = true;
      for (const { undo } of steps.slice(0, at).reverse())
        isReverted &&= Boolean(undo && (await send(undo).catch(() => null)));
      if (isReverted) throw error;
      throw new Error(`Only a part of the change was applied: review it before you retry. ${error.message}`);
    }
  }
}

const addingUser = (name, password) => ({ request: ["user/add", { name, password }], undo: ["user/delete", { name }] });
const addingRole = (name) => ({ request: ["role/add", { name }], undo: ["role/delete", { role: name }] });
const settingPassword = (name, password) => ({ request: ["user/changepw", { name, password }] });
const reversed = ({ request, undo }) => ({ request: undo, undo: request });

function grantingRole(user, role) {
  return { request: ["user/grant", { user, role }], undo: ["user/revoke", { name: user, role }] };
}

function granting(role, { type, key, end }) {
  const keys = { key: base64(key), range_end: base64(end) };
  return {
    request: ["role/grant", { name: role, perm: { permType: type, ...keys } }],
    undo: ["role/revoke", { role, ...keys }],
  };
}

function same(one, other) {
  return base64(one) === base64(other);
}

/** Describes a permission's key range in words, such as "all keys". */
function inWords({ key, end }) {
  if (!end.length) return `the key ${escaped(key)}`;
  const isOpen = end.length === 1 && end[0] === 0;
  if (isOpen && (!key.length || (key.length === 1 && key[0] === 0))) return "all keys";
  if (isOpen) return `keys from ${escaped(key)} on`;
  return same(end, prefixEnd(key)) ? `${escaped(key)}…` : `keys from ${escaped(key)} up to ${escaped(end)}`;
}

export function mount(element, { store }) {
  let users = []; // {name, roles: [name]}
  let roles = []; // {name, permissions}
  let enabled = false;
  let mayChange = false; // only root, when authentication is on
  let drawn = ""; // the auth status at which the users and roles were read
  let loading = Promise.resolve();
  let timer = 0;
  let ended = false;

  const state = h("span", { class: "state", hidden: true });
  const notices = h("div", { class: "notices" });
  const actions = h("div", { class: "actions" });
  const userTable = new Table({
    name: "users",
    label: "Users",
    key: (one) => one.name,
    open: editUser,
    empty: "There are no users yet.",
    columns: [
      { name: "name", label: "User", width: "minmax(90px, 1fr)", render: (one) => h("b", {}, one.name) },
      {
        name: "roles",
        label: "Roles",
        width: "minmax(90px, 1.2fr)",
        render: (one) => one.roles.map((role) => h("span", { class: "tag" }, role)),
      },
      {
        name: "read",
        label: "May read",
        width: "minmax(0, 1.4fr)",
        render: (one) => may(one.roles, "WRITE"),
      },
      {
        name: "write",
        label: "May write",
        width: "minmax(0, 1.4fr)",
        render: (one) => may(one.roles, "READ"),
      },
    ],
  });
  const roleTable = new Table({
    name: "roles",
    label: "Roles",
    key: (one) => one.name,
    open: editRole,
    empty: "There are no roles yet.",
    columns: [
      { name: "name", label: "Role", width: "minmax(90px, 1fr)", render: (one) => h("b", {}, one.name) },
      {
        name: "users",
        label: "Users",
        width: "minmax(50px, 1.2fr)",
        render: (one) => number(users.filter((user) => user.roles.includes(one.name)).length),
      },
      {
        name: "read",
        label: "May read",
        width: "minmax(0, 1.4fr)",
        render: (one) => may([one.name], "WRITE"),
      },
      {
        name: "write",
        label: "May write",
        width: "minmax(0, 1.4fr)",
        render: (one) => may([one.name], "READ"),
      },
    ],
  });
  const newUser = h("button", { class: "small", onclick: addUser }, icon("plus"), "New user");
  const newRole = h("button", { class: "small", onclick: addRole }, icon("plus"), "New role");
  element.append(
    h("header", { class: "page-head" }, h("h1", {}, "Access"), state, actions),
    notices,
    h(
      "div",
      { class: "access" },
      h(
        "section",
        { class: "card" },
        h("div", { class: "card-head" }, h("h2", {}, "Users"), newUser),
        userTable.element,
      ),
      h(
        "section",
        { class: "card" },
        h("div", { class: "card-head" }, h("h2", {}, "Roles"), newRole),
        roleTable.element,
      ),
    ),
  );

  /** Reads the users and roles if they have changed, and schedules the next check. Reads never overlap. */
  function load() {
    loading = loading.then(async () => {
      clearTimeout(timer);
      if (ended) return;
      try {
        const status = await store.call("/v3/auth/status", {}, { again: true });
        const seen = `${status.enabled} ${status.authRevision}`;
        if (seen !== drawn) {
          enabled = Boolean(status.enabled);
          await read();
          draw();
          drawn = seen;
        }
      } catch (error) {
        outdate();
        const message = `Paused: the users and roles cannot be read. ${error.message}`;
        show(notices, h("p", { class: "notice bad", role: "alert" }, icon("warning"), message));
      }
      timer = setTimeout(load, POLL_MS);
    });
  }

  /** Makes the next check read everything. After a reconnection, the same auth revision may belong to another store. */
  function outdate() {
    drawn = "";
  }

  /** Loads all users and roles or, for a user who may not list them, only that user and its roles. */
  async function read() {
    let names = [store.user];
    let roleNames = null;
    mayChange = true;
    try {
      const lists = ["/v3/auth/user/list", "/v3/auth/role/list"].map((path) =>
        store.call(path, {}, { again: true }),
      );
      const [found, foundRoles] = await Promise.all(lists);
      names = found.users ?? [];
      roleNames = foundRoles.roles ?? [];
    } catch (error) {
      if (error.code !== PERMISSION_DENIED) throw error;
      mayChange = false;
    }
    users = await Promise.all(
      names.map(async (name) => ({
        name,
        roles: (await store.call("/v3/auth/user/get", { name }, { again: true })).roles ?? [],
      })),
    );
    roleNames ??= users[0].roles;
    // The role root is built in: it can be granted without having been added, and is then not listed.
    if (!roleNames.includes(ROOT) && users.some((user) => user.roles.includes(ROOT))) roleNames.push(ROOT);
    roles = await Promise.all(
      roleNames.map(async (name) => ({ name, permissions: await permissions(store, name) })),
    );
  }

  function draw() {
    state.hidden = false;
    state.dataset.state = enabled ? "good" : "warn";
    state.textContent = enabled ? "Authentication is on" : "Authentication is off";
    show(
      notices,
      !enabled &&
        h(
          "div",
          { class: "notice warn" },
          icon("warning"),
          h(
            "div",
            {},
            h(
              "p",
              {},
              "Anyone who can reach a member can read and write all keys. Users and roles take effect once authentication is on.",
            ),
            h(
              "p",
              { class: "muted" },
              "First create a role and a user for each application, and configure its password. Then turn authentication on here, or with ",
              h("code", {}, "kvctl auth enable"),
              ".",
            ),
          ),
        ),
      enabled &&
        !mayChange &&
        h(
          "p",
          { class: "notice" },
          icon("user"),
          `You are ${store.user}. These are your permissions. Only root can see all users.`,
        ),
    );
    show(
      actions,
      mayChange &&
        h(
          "button",
          { class: enabled ? "" : "primary", onclick: enabled ? turnOff : turnOn },
          enabled ? "Turn off" : "Turn on",
        ),
    );
    newUser.hidden = newRole.hidden = !mayChange;
    userTable.set(users);
    roleTable.set(roles);
  }

  /** Describes the combined permissions of the roles, except those of the type `without`. */
  function may(names, without) {
    const found = roles
      .filter((role) => names.includes(role.name))
      .flatMap((role) => role.permissions)
      .filter((each) => each.type !== without);
    const words = [...new Set(found.map(inWords))];
    const shown = words.includes("all keys") ? "all keys" : words.join(", ");
    return shown
      ? h("span", { class: shown === "all keys" ? "" : "mono", title: words.join("\n") }, shown)
      : h("span", { class: "muted" }, "nothing");
  }

  /** Opens a dialog whose submit() makes a change, and then reloads users and roles. */
  async function change(options, done) {
    if (await ask(options)) toast(done);
    load();
  }

  // Enabling and disabling authentication

  function turnOn() {
    const hasRoot = users.some((user) => user.name === ROOT);
    const field = (name, label) => ({ name, label, type: "password", required: true });
    change(
      {
        title: "Turn on authentication?",
        text: "Every client will have to log in and will be limited to what its roles allow. Clients that do not log in are rejected immediately. root has full access and can turn authentication off again.",
        // A member verifies no password while authentication is off. Asking for the current one would lock out a user who
        // gets it wrong, so the dialog sets the password instead.
        fields: [
          hasRoot
            ? {
                ...field("password", "New password for root"),
                help: "This replaces the password of root, which cannot be verified while authentication is off. To keep it, run kvctl auth enable instead.",
              }
            : field("password", "Password for the new root user"),
          field("repeated", "Repeat the password"),
        ],
        action: "Turn on",
        danger: true,
        submit: async ({ password, repeated }) => {
          if (password !== repeated) throw new Error("The passwords differ.");
          const steps = [
            !hasRoot && addingUser(ROOT, password),
            !roles.some((role) => role.name === ROOT) && addingRole(ROOT),
            !users.find((user) => user.name === ROOT)?.roles.includes(ROOT) && grantingRole(ROOT, ROOT),
            hasRoot && settingPassword(ROOT, password),
            { request: ["enable", {}] },
          ];
          await applyAll(store, steps.filter(Boolean));
          await store.login(ROOT, password).catch(toast); // authentication is on even if this fails
        },
      },
      "Authentication is on",
    );
  }

  function turnOff() {
    change(
      {
        title: "Turn off authentication?",
        text: "Anyone who can reach a member will be able to read and write all keys. Users and roles are kept.",
        action: "Turn off",
        danger: true,
        submit: () => store.call("/v3/auth/disable", {}),
      },
      "Authentication is off",
    );
  }

  // Users

  function addUser() {
    change(
      {
        title: "New user",
        fields: [
          { name: "name", label: "Name", required: true },
          { name: "password", label: "Password", type: "password", required: true },
          ...roleFields([]),
        ],
        action: "Create",
        submit: (given) =>
          applyAll(store, [addingUser(given.name, given.password), ...roleSteps(given.name, [], given)]),
      },
      "Created",
    );
  }

  function editUser(user) {
    if (!mayChange) return;
    const isNeeded = enabled && user.name === ROOT; // the store rejects deleting this user, and revoking its role
    const remove = h(
      "button",
      {
        type: "button",
        class: "remove",
        onclick: (event) => {
          event.target.closest("dialog").close();
          change(
            {
              title: `Delete the user ${user.name}?`,
              text: "Clients that log in as this user will be rejected.",
              action: "Delete",
              danger: true,
              submit: () => store.call("/v3/auth/user/delete", { name: user.name }),
            },
            "Deleted",
          );
        },
      },
      icon("trash"),
      "Delete this user",
    );
    change(
      {
        title: user.name,
        fields: [
          ...roleFields(user.roles),
          { name: "password", label: "New password", type: "password", help: "Leave empty to keep the current password." },
        ],
        children: [!isNeeded && remove],
        action: "Save",
        submit: (given) => {
          if (isNeeded && given[`role ${ROOT}`] === false)
            throw new Error("The user root must keep the role root while authentication is on. Nothing was changed.");
          return applyAll(store, [
            ...roleSteps(user.name, user.roles, given),
            ...(given.password ? [settingPassword(user.name, given.password)] : []),
          ]);
        },
      },
      "Saved",
    );
  }

  function roleFields(given) {
    return roles.map(({ name }) => ({
      name: `role ${name}`,
      label: `Role ${name}`,
      type: "checkbox",
      value: given.includes(name),
    }));
  }

  /** Returns the steps that give a user the roles that are checked in the dialog's values. */
  function roleSteps(user, before, given) {
    const checked = Object.keys(given).filter((name) => name.startsWith("role ") && given[name]);
    const wanted = checked.map((name) => name.slice("role ".length));
    return [
      ...wanted.filter((role) => !before.includes(role)).map((role) => grantingRole(user, role)),
      ...before.filter((role) => given[`role ${role}`] === false).map((role) => reversed(grantingRole(user, role))),
    ];
  }

  // Roles

  const permissionFields = [
    { name: "type", label: "May", type: "select", options: Object.values(TYPES), value: TYPES.READWRITE },
    {
      name: "scope",
      label: "Which keys",
      type: "select",
      options: Object.values(SCOPES),
      value: SCOPES.prefix,
    },
    ...keyFields({ label: "Key or prefix", help: "For example /shop/" }),
  ];

  /** Returns the step that grants the permission in the dialog's values, or no step if its fields are untouched. Throws if
   *  the permission lacks its key. */
  function permissionSteps(role, given) {
    const type = Object.keys(TYPES).find((each) => TYPES[each] === given.type);
    if (given.scope === SCOPES.all) return [granting(role, { ...EVERYTHING, type })];
    const key = typedKey(given);
    const end = given.scope === SCOPES.prefix ? prefixEnd(key) : new Uint8Array();
    if (key.length) return [granting(role, { type, key, end })];
    if (type === "READWRITE" && given.scope === SCOPES.prefix) return [];
    throw new Error(NO_KEY);
  }

  function addRole() {
    change(
      {
        title: "New role",
        fields: [{ name: "name", label: "Name", required: true }, ...permissionFields],
        action: "Create",
        submit: (given) => applyAll(store, [addingRole(given.name), ...permissionSteps(given.name, given)]),
      },
      "Created",
    );
  }

  function editRole(role) {
    if (!mayChange || role.name === ROOT) return;
    const gone = new Set();
    const lines = role.permissions.map((each) =>
      h(
        "li",
        {},
        h(
          "label",
          {},
          h("input", {
            type: "checkbox",
            checked: true,
            onchange: (event) => (event.target.checked ? gone.delete(each) : gone.add(each)),
          }),
          h("span", {}, `${TYPES[each.type]} `, h("span", { class: "mono" }, inWords(each))),
        ),
      ),
    );
    const remove = h(
      "button",
      {
        type: "button",
        class: "remove",
        onclick: (event) => {
          event.target.closest("dialog").close();
          change(
            {
              title: `Delete the role ${role.name}?`,
              text: "Users with this role lose its permissions.",
              action: "Delete",
              danger: true,
              submit: () => store.call("/v3/auth/role/delete", { role: role.name }),
            },
            "Deleted",
          );
        },
      },
      icon("trash"),
      "Delete this role",
    );
    change(
      {
        title: role.name,
        text: lines.length
          ? [
              h("ul", { class: "permissions" }, lines),
              h("br"),
              "Uncheck a permission to revoke it. To add or change one, enter its keys:",
            ]
          : "This role has no permissions yet. Add one:",
        fields: permissionFields,
        children: [remove],
        action: "Save",
        submit: (given) => {
          const revocations = [...gone].map((each) => reversed(granting(role.name, each)));
          const steps = [...revocations, ...permissionSteps(role.name, given)];
          if (!steps.length) throw new Error(NO_KEY);
          return applyAll(store, steps);
        },
      },
      "Saved",
    );
  }

  store.addEventListener("state", outdate);
  load();
  return () => {
    ended = true;
    clearTimeout(timer);
    store.removeEventListener("state", outdate);
  };
}
