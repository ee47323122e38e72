// The users that the cluster stores.

import { request } from "../api.js";
import { confirm } from "../dialog.js";
import { focus, h } from "../dom.js";
import { NONE, visible } from "../format.js";
import { paged } from "../pager.js";
import { href, remember } from "../route.js";
import { action, ago, badge, button, card, empty, field, form, heading, input, loaded, name, select, table, unseen } from "../widgets.js";

/**
 * @typedef {object} User
 * @property {string} name
 * @property {"secret" | "password" | "none"} credential
 * @property {boolean} disabled
 * @property {string[]} roles
 * @property {string} created_at
 * @property {string} [secret]
 */

const EVERY_MS = 5000;
const CREDENTIALS = { secret: "Generated secret", password: "Password", none: "Certificate or token" };

/** @type {[string, (user: User) => unknown, string?][]} */
const COLUMNS = [
  ["User", (user) => h("a", { href: href("clients", { user: user.name }) }, name(user.name)), "wide"],
  ["State", (user) => (user.disabled ? badge("bad", "disabled") : badge("ok", "enabled"))],
  ["Login", (user) => CREDENTIALS[user.credential]],
  ["Roles", (user) => user.roles.join(", ") || NONE, "text"],
  ["Created", (user) => ago(user.created_at)],
];

/**
 * @param {{signal: AbortSignal, params: Record<string, string>}} visit
 * @returns {() => unknown}
 */
export function users({ signal, params }) {
  /** @type {(get: (path: string, query: object) => unknown, page: object) => unknown} */
  const load = (get, page) => get("users", { prefix: params.prefix || undefined, role: params.role || undefined, ...page });
  const source = paged(signal, load, { everyMs: EVERY_MS });
  /** @type {User[]} The new users whose secrets are shown, until the view is left. */
  let added = [];

  /** @param {User} user */
  const showSecret = (user) => {
    if (user.secret) added.push(user);
    source.refresh();
  };
  const add = () => askUser(showSecret).then(() => added.length > 0 && focus("#secrets"));
  const hideSecrets = () => {
    added = [];
    focus("#users");
  };
  /** @param {{prefix: string, role: string}} asked */
  const search = (asked) => {
    remember(params, asked);
    source.rewind();
  };
  /** @param {User} user */
  const toggle = (user) =>
    action([user.disabled ? "Enable" : "Disable", unseen(` ${visible(user.name)}`)], () => askToggle(user).then(source.refresh));
  /** @param {User} user */
  const key = (user) => user.name;
  /** @param {{items: User[]}} page */
  const list = ({ items }) =>
    items.length ? table("All users", [...COLUMNS, ["", toggle, "actions"]], items, key, source.order) : empty("No user was found");

  return () => [
    heading("Users", "The users that the cluster stores. Nodes use them if their configuration has [auth.cluster].", action("Add a user", add)),
    added.length > 0 &&
      card(
        { title: "New secrets", id: "secrets", hint: "Copy them now. They cannot be shown again.", tools: button("Hide", hideSecrets) },
        added.map((user) => h("p", name(user.name), ": ", h("code", user.secret))),
      ),
    form(
      search,
      field("Name begins with", input({ name: "prefix", value: params.prefix }), "grow"),
      field("Has the role", input({ name: "role", value: params.role })),
      h("button.primary", "Find"),
    ),
    card({ title: "All users", id: "users", tools: source.controls() }, loaded(source, list)),
  ];
}

/**
 * @param {(user: User) => void} done
 * @returns {Promise<boolean>}
 */
function askUser(done) {
  const logins = Object.entries(CREDENTIALS).filter(([kind]) => kind !== "password");
  return confirm({
    title: "Add a user",
    text: "The roles say what the user may do. A generated secret is its password.",
    fields: [
      field("User name", input({ name: "user", required: true }), "full"),
      field("Roles, separated by commas", input({ name: "roles" }), "full"),
      field("Login", select({ name: "credential" }, logins), "full"),
    ],
    verb: "Add user",
    isHarmless: true,
    /** @param {{user: string, roles: string, credential: string}} asked */
    async run({ user, roles, credential }) {
      // The same request would replace the secret of a user that exists.
      const { items } = await request("GET", "users", { query: { prefix: user, limit: 1 } });
      if (items[0]?.name === user) throw new Error("A user with this name exists.");
      const body = { name: user, roles: roles.split(/[\s,]+/).filter(Boolean), generate_secret: credential === "secret" };
      done(await request("POST", "users", { body }));
      return "The user is added.";
    },
  });
}

/**
 * @param {User} user
 * @returns {Promise<boolean>}
 */
function askToggle(user) {
  const disabled = !user.disabled;
  const verb = disabled ? "Disable" : "Enable";
  return confirm({
    title: `${verb} this user?`,
    text: [name(user.name), disabled ? " is disconnected, and cannot log in. Its durable sessions stay." : " can log in again."],
    fields: [],
    verb: `${verb} user`,
    isHarmless: !disabled,
    run: () => request("POST", "users", { body: { name: user.name, disabled } }).then(() => `The user is ${verb.toLowerCase()}d.`),
  });
}
