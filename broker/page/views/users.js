// The users that the cluster stores.

import { focus, h } from "../dom.js";
import { NONE, visible } from "../format.js";
import { paged } from "../pager.js";
import { href, remember } from "../route.js";
import { action, ago, badge, button, card, empty, field, form, heading, input, loaded, muted, name, table, unseen } from "../widgets.js";
import { CREDENTIALS, askChange, askNew, askRemove, askSecret, askToggle } from "./user-dialogs.js";

/**
 * @typedef {object} User
 * @property {string} name
 * @property {"secret" | "password" | "none"} credential
 * @property {boolean} disabled
 * @property {string[]} roles
 * @property {string} created_at
 * @property {boolean} [keeps_previous]
 * @property {string} [secret]
 */

const EVERY_MS = 5000;

/** @type {[string, (user: User) => unknown, string?][]} */
const COLUMNS = [
  ["User", (user) => h("a", { href: href("clients", { user: user.name }) }, name(user.name)), "wide"],
  ["State", (user) => (user.disabled ? badge("bad", "disabled") : badge("ok", "enabled"))],
  ["Login", (user) => [CREDENTIALS[user.credential], user.keeps_previous && h("div", muted("and the previous one"))]],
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
  /** @type {User[]} The users whose new secrets are shown, until the view is left. */
  let added = [];

  /** @param {User} user */
  const showSecret = (user) => {
    if (user.secret) added = [...added.filter((other) => other.name !== user.name), user];
    source.refresh();
  };
  /** @param {boolean} isDone */
  const toSecrets = (isDone) => isDone && added.length > 0 && focus("#secrets");
  const add = () => askNew(showSecret).then(toSecrets);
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
  const tools = (user) => {
    /** @type {(label: string, ask: (user: User) => Promise<unknown>) => unknown} */
    const tool = (label, ask) => action([label, unseen(` ${visible(user.name)}`)], () => ask(user).then(source.refresh));
    return h(
      "div.tools",
      tool("Change", askChange),
      tool("New secret", () => askSecret(user, showSecret).then(toSecrets)),
      tool(user.disabled ? "Enable" : "Disable", askToggle),
      tool("Remove", askRemove),
    );
  };
  /** @param {User} user */
  const key = (user) => user.name;
  /** @param {{items: User[]}} page */
  const list = ({ items }) =>
    items.length ? table("All users", [...COLUMNS, ["", tools, "actions"]], items, key, source.order) : empty("No user was found");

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
