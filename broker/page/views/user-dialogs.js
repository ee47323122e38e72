// The dialogs that change a user.

import { request } from "../api.js";
import { confirm } from "../dialog.js";
import { accessCosts, change, create, edit, fromJson, pathOf } from "../objects.js";
import { checkbox, field, input, name, select, sentence } from "../widgets.js";
import { rulesField } from "./roles.js";

/** @typedef {import("./users.js").User} User */

export const CREDENTIALS = { secret: "Generated secret", password: "Password", none: "Certificate or token" };

/** @param {string} text */
const listOf = (text) => text.split(/[\s,]+/).filter(Boolean);
/** @param {string[]} roles */
const rolesField = (roles) => field("Roles, separated by commas", input({ name: "roles", value: roles.join(", ") }), "full");

/**
 * @param {(user: User) => void} done
 * @returns {Promise<boolean>}
 */
export function askNew(done) {
  const logins = Object.entries(CREDENTIALS).filter(([kind]) => kind !== "password");
  return confirm({
    title: "Add a user",
    text: "The roles say what the user may do. A generated secret is its password.",
    fields: [
      field("User name", input({ name: "user", required: true }), "full"),
      rolesField([]),
      field("Login", select({ name: "credential" }, logins), "full"),
    ],
    verb: "Add user",
    isHarmless: true,
    /** @param {{user: string, roles: string, credential: string}} asked */
    async run({ user, roles, credential }) {
      const added = await create("user", { name: user, roles: listOf(roles), generate_secret: credential === "secret" });
      done(added);
      return ["The user is added. ", added.warning && sentence(`${added.warning}.`)];
    },
  });
}

/**
 * @param {User} listed
 * @returns {Promise<boolean>}
 */
export function askChange(listed) {
  /** @param {{roles: string, rules: string}} asked */
  const rights = ({ roles, rules }) => ({ name: listed.name, roles: listOf(roles), rules: fromJson("Own rules", rules, []) });
  return edit("user", listed.name, (user, save) =>
    confirm({
      title: "Change this user",
      text: ["The own rules of ", name(user.name), " come before those of its roles. Connected clients get them at once."],
      fields: [
        rolesField(user.roles),
        rulesField("Own rules", user.rules),
        user.keeps_previous && checkbox("End the previous secret now", { name: "ends" }),
      ],
      verb: "Save",
      isHarmless: true,
      /** @param {{roles: string, rules: string}} asked */
      costs: (asked) => accessCosts({ user: rights(asked) }),
      /** @param {{roles: string, rules: string, ends?: string}} asked */
      run: (asked) => save({ ...rights(asked), ...(asked.ends && { keep_previous: false }) }).then(() => "The user is changed."),
    }),
  );
}

/**
 * @param {User} listed
 * @param {(user: User) => void} done
 * @returns {Promise<boolean>}
 */
export function askSecret(listed, done) {
  return edit("user", listed.name, (user, save) =>
    confirm({
      title: "Make a new secret?",
      text: [name(user.name), " gets a new secret, which is shown once. If the old one was stolen, do not keep it, and disable and enable the user."],
      fields: user.credential !== "none" && checkbox("Keep the old one until the new one is used", { name: "keeps", checked: true }),
      verb: "Make secret",
      /** @param {{keeps?: string}} asked */
      async run({ keeps }) {
        done(await save({ generate_secret: true, ...(keeps && { keep_previous: true }) }));
        return "The user has a new secret.";
      },
    }),
  );
}

/**
 * @param {User} user
 * @returns {Promise<boolean>}
 */
export function askRemove(user) {
  return confirm({
    title: "Remove this user?",
    text: [name(user.name), " is disconnected, and its secret is gone for good. Its durable sessions stay."],
    verb: "Remove user",
    costs: () => accessCosts({ remove_user: user.name }),
    run: () => request("DELETE", pathOf("user", user.name)).then(() => "The user is removed."),
  });
}

/**
 * @param {User} user
 * @returns {Promise<boolean>}
 */
export function askToggle(user) {
  const disabled = !user.disabled;
  const verb = disabled ? "Disable" : "Enable";
  return confirm({
    title: `${verb} this user?`,
    text: [name(user.name), disabled ? " is disconnected, and cannot log in. Its durable sessions stay." : " can log in again."],
    fields: [],
    verb: `${verb} user`,
    isHarmless: !disabled,
    run: () => change("user", { name: user.name, disabled }).then(() => `The user is ${verb.toLowerCase()}d.`),
  });
}
