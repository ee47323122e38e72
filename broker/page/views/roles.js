// The roles that users share.

import { request } from "../api.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { NONE, plural } from "../format.js";
import { accessCosts, create, edit, fromJson, pathOf, toJson } from "../objects.js";
import { paged } from "../pager.js";
import { href } from "../route.js";
import { action, card, empty, field, heading, input, loaded, muted, name, table, textarea, unseen } from "../widgets.js";

/**
 * @typedef {{effect?: string, action?: string, topics?: string[], clients?: string[], qos?: number[], retain?: boolean}} Rule
 * @typedef {{name: string, rules: Rule[]}} Role
 */

const EVERY_MS = 5000;
const SHOWN_MAX = 8;
const EXAMPLE = [
  { effect: "allow", action: "connect", clients: ["%u"] },
  { effect: "allow", topics: ["devices/%u/#"] },
];
const HELP = "The first rule that matches decides. %u stands for the user name, and %c for the client id.";

/**
 * @param {{signal: AbortSignal}} visit
 * @returns {() => unknown}
 */
export function roles({ signal }) {
  /** @type {(get: (path: string, query: object) => unknown, page: object) => unknown} */
  const load = (get, page) => get("roles", page);
  const source = paged(signal, load, { everyMs: EVERY_MS });
  /** @param {Role} role */
  const tools = (role) =>
    h(
      "div.tools",
      action(["Edit", unseen(` ${role.name}`)], () => edit("role", role.name, askChange).then(source.refresh)),
      action(["Remove", unseen(` ${role.name}`)], () => askRemove(role).then(source.refresh)),
    );
  /** @type {[string, (role: Role) => unknown, string?][]} */
  const columns = [
    ["Role", (role) => h("a", { href: href("users", { role: role.name }) }, name(role.name)), "wide"],
    ["Rules", ruleList, "wide"],
    ["", tools, "actions"],
  ];
  /** @param {Role} role */
  const key = (role) => role.name;
  /** @param {{items: Role[]}} page */
  const list = ({ items }) => (items.length ? table("All roles", columns, items, key, source.order) : empty("No roles"));
  return () => [
    heading("Roles", "A role holds the rules that many users share.", action("Add a role", () => askNew().then(source.refresh))),
    card({ title: "All roles", tools: source.controls() }, loaded(source, list)),
  ];
}

/**
 * @param {Role} role
 * @returns {unknown}
 */
function ruleList({ rules }) {
  /** @param {Rule} rule */
  const line = ({ effect = "allow", action: what = "all", topics, clients, qos, retain }) =>
    h(
      "li",
      `${effect} ${what === "all" ? "publish and subscribe" : what}: `,
      (topics ?? clients) ? name((topics ?? clients).join(", "), 200) : "all",
      qos && muted(` at QoS ${qos.join(", ")}`),
      retain !== undefined && muted(retain ? " if retained" : " unless retained"),
    );
  const more = rules.length > SHOWN_MAX && h("li", muted(`and ${plural(rules.length - SHOWN_MAX, "more rule")}`));
  return rules.length ? h("ul.plain", rules.slice(0, SHOWN_MAX).map(line), more) : NONE;
}

/**
 * @param {string} label
 * @param {Rule[]} rules
 * @returns {unknown}
 */
export function rulesField(label, rules) {
  return field(label, textarea({ name: "rules", rows: 8, class: "code" }, toJson(rules)), "full");
}

/** @returns {Promise<boolean>} */
function askNew() {
  return confirm({
    title: "Add a role",
    text: HELP,
    fields: [field("Name", input({ name: "role", required: true }), "full"), rulesField("Rules", EXAMPLE)],
    verb: "Add role",
    isHarmless: true,
    /** @param {{role: string, rules: string}} asked */
    run: ({ role, rules }) => create("role", { name: role, rules: fromJson("Rules", rules, []) }).then(() => "The role is added."),
  });
}

/**
 * @param {Role} role
 * @param {(fields: object) => Promise<Role>} save
 * @returns {Promise<boolean>}
 */
function askChange(role, save) {
  /** @param {{rules: string}} asked */
  const changed = ({ rules }) => ({ name: role.name, rules: fromJson("Rules", rules, []) });
  return confirm({
    title: `Edit the role ${role.name}`,
    text: `${HELP} Connected clients get the new rules at once.`,
    fields: [rulesField("Rules", role.rules)],
    verb: "Save",
    isHarmless: true,
    /** @param {{rules: string}} asked */
    costs: (asked) => accessCosts({ role: changed(asked) }),
    /** @param {{rules: string}} asked */
    run: (asked) => save(changed(asked)).then(() => "The role is changed."),
  });
}

/**
 * @param {Role} role
 * @returns {Promise<boolean>}
 */
function askRemove(role) {
  return confirm({
    title: `Remove the role ${role.name}?`,
    text: "This works only if no user has it.",
    verb: "Remove role",
    run: () => request("DELETE", pathOf("role", role.name)).then(() => "The role is removed."),
  });
}
