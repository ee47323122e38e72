// Changes users, roles and sinks, without overwriting what somebody else has done meanwhile.

import { exchange, request } from "./api.js";
import { toast } from "./dialog.js";
import { sentence } from "./widgets.js";

/** @typedef {"user" | "role" | "sink"} Kind */

/**
 * @param {Kind} kind
 * @param {string} name
 * @returns {string}
 */
export function pathOf(kind, name) {
  if (name === "." || name === "..") throw new Error(`A browser cannot put this name into a path. Use \`flotte ctl ${kind}s\`.`);
  return `${kind}s/${encodeURIComponent(name)}`;
}

/**
 * The same request creates an object and changes it, so this says which is meant.
 * @param {Kind} kind
 * @param {{name: string}} body
 * @param {boolean} exists
 * @returns {Promise<any>}
 */
async function post(kind, body, exists) {
  try {
    return await request("POST", `${kind}s`, { body, conditions: { [exists ? "if-match" : "if-none-match"]: "*" } });
  } catch (error) {
    if (error.kind !== "needs_upgrade") throw error;
  }
  // During an upgrade, the cluster cannot decide that yet.
  const known = await request("GET", pathOf(kind, body.name)).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
  if (Boolean(known) !== exists) throw new Error(exists ? `The ${kind} no longer exists.` : `A ${kind} with this name exists.`);
  return request("POST", `${kind}s`, { body });
}

/** @type {(kind: Kind, body: {name: string}) => Promise<any>} */
export const create = (kind, body) => post(kind, body, false);
/** @type {(kind: Kind, body: {name: string}) => Promise<any>} */
export const change = (kind, body) => post(kind, body, true);

/**
 * Reads an object, and passes it to `ask` with a function that saves a change of it.
 * @param {Kind} kind
 * @param {string} name
 * @param {(object: any, save: (fields: object) => Promise<any>) => Promise<boolean>} ask
 * @returns {Promise<boolean>}
 */
export async function edit(kind, name, ask) {
  try {
    const { json, tag } = await exchange("GET", pathOf(kind, name));
    // A proxy that compresses answers marks their tags as weak.
    const conditions = tag ? { "if-match": tag.replace(/^W\//, "") } : {};
    return await ask(json, (fields) => request("POST", `${kind}s`, { body: { ...fields, name }, conditions }));
  } catch (error) {
    toast("bad", sentence(error.message));
    return false;
  }
}

/**
 * @param {object} change
 * @returns {Promise<string[]>}
 */
export async function accessCosts(change) {
  return (await request("POST", "access-costs", { body: change })).costs;
}

/**
 * JSON for a text area, with one line for each rule of a list. The page would show invisible characters in another notation.
 * @param {unknown} value
 * @returns {string}
 */
export function toJson(value) {
  const lines = Array.isArray(value) && value.length > 0 && value.map((item) => `  ${JSON.stringify(item)}`);
  const text = lines ? `[\n${lines.join(",\n")}\n]` : JSON.stringify(value, null, 2);
  /** @param {string} unit */
  const escape = (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return text.replace(/(?![ \n])[\p{C}\p{Z}]/gu, (char) => char.split("").map(escape).join(""));
}

/**
 * Reads a text area. `empty` is the value of an empty one, and tells whether a list or an object is expected.
 * @template {object} T
 * @param {string} label
 * @param {string} text
 * @param {T} empty
 * @returns {T}
 */
export function fromJson(label, text, empty) {
  let value;
  try {
    value = text.trim() ? JSON.parse(text) : empty;
  } catch (error) {
    throw new Error(`${label}: this is not valid JSON. ${error.message}`, { cause: error });
  }
  if (value?.constructor !== empty.constructor) throw new Error(`${label}: write ${Array.isArray(empty) ? "a list in [ ]" : "an object in { }"}.`);
  return value;
}
