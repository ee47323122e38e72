// Shows what a sink would do with a message.

import { request } from "../api.js";
import { h, redraw } from "../dom.js";
import { base64Of, preview } from "../payload.js";
import { card, field, forOperators, form, input, name, note, sentence, table, textarea } from "../widgets.js";

/**
 * @typedef {{topic?: string, payload?: string, payload_base64?: string}} Output
 * @typedef {{matched: boolean, skipped: boolean, error: string | null, outputs: Output[]}} Rendered
 */

const PREVIEW_CHARS = 400;
/** @type {[string, (output: Output) => unknown, string?][]} */
const COLUMNS = [
  ["Topic", ({ topic }) => name(topic), "wide"],
  ["Payload", (output) => preview(base64Of(output, PREVIEW_CHARS)), "wide"],
];

/**
 * @param {string} path The sink in the API.
 * @returns {() => unknown}
 */
export function trial(path) {
  /** @type {() => unknown} */
  let result = () => null;
  /** @param {Record<string, string>} body */
  async function run(body) {
    try {
      const rendered = await request("POST", `${path}/render`, { body });
      result = () => describe(rendered);
    } catch (error) {
      result = () => note("bad", sentence(error.message));
    }
    redraw();
  }
  return () =>
    card(
      { title: "Try a message", id: "trial", hint: "nothing is sent" },
      form(
        run,
        field("Its topic", input({ name: "topic", required: true })),
        field("Its client id (optional)", input({ name: "clientid" })),
        field("Its payload", textarea({ name: "payload", rows: 2 }), "full"),
        h("div.buttons", h("button", forOperators(), "Try")),
      ),
      h("div", { role: "status" }, result()),
    );
}

/**
 * @param {Rendered} rendered
 * @returns {unknown}
 */
function describe({ matched, skipped, error, outputs }) {
  /** @param {Output} output */
  const key = (output) => outputs.indexOf(output);
  return [
    !matched && note("warn", "No filter of the sink matches this topic."),
    skipped && note("info", "The sink would skip it."),
    error && note("bad", "It would become a dead letter. ", sentence(`${error}.`)),
    outputs.length > 0 && table("Outputs", COLUMNS, outputs, key, null),
  ];
}
