// Sends a command to a device, and shows its answer.

import { request } from "../api.js";
import { h, redraw } from "../dom.js";
import { milliseconds } from "../format.js";
import { base64Of, payloadViewer } from "../payload.js";
import { card, facts, field, forOperators, form, heading, input, name, note, sentence, textarea } from "../widgets.js";

/** @typedef {{topic: string, elapsed_ms: number, payload?: string, payload_base64?: string}} Answer */

/** Less than the page waits for any answer of the API. */
const TIMEOUT_S_MAX = 25;

/**
 * @param {{params: Record<string, string>}} visit
 * @returns {() => unknown}
 */
export function ask({ params }) {
  const viewer = payloadViewer();
  /** @type {() => unknown} */
  let result = () => null;
  let isBusy = false;

  /** @param {Answer} answer */
  function answered(answer) {
    const base64 = base64Of(answer, Infinity);
    return () => [facts(["Topic", name(answer.topic)], ["Answered in", milliseconds(answer.elapsed_ms)]), viewer(base64, atob(base64).length)];
  }

  /** @param {Record<string, string>} values */
  async function send({ topic, payload, response_topic, match, timeout_s }) {
    if (isBusy) return;
    isBusy = true;
    result = () => note("info", "Waiting for the answer…");
    redraw();
    const body = { topic, payload, response_topic, match: match.trim() || undefined, timeout_ms: 1000 * Number(timeout_s) };
    try {
      result = answered(await request("POST", "requests", { body }));
    } catch (error) {
      result = () => note("bad", sentence(error.message));
    }
    isBusy = false;
    redraw();
  }

  return () => [
    heading("Ask a device", "Send a command, and wait for the answer. The command expires if the device does not get it in time."),
    card(
      { title: "Command" },
      form(
        send,
        field("Topic", input({ name: "topic", value: params.topic, required: true, placeholder: "fleet/pump-7/cmd" }), "full"),
        field("Payload", textarea({ name: "payload", rows: 4 }), "full"),
        field("Response topic", input({ name: "response_topic", required: true, placeholder: "fleet/pump-7/reply" }), "full"),
        field("Match: correlation, any, or a pointer such as /id", input({ name: "match", placeholder: "correlation" })),
        field("Timeout (s)", input({ name: "timeout_s", type: "number", min: 1, max: TIMEOUT_S_MAX, value: 10, required: true })),
        h("div.buttons", h("button.primary", { "aria-disabled": isBusy, ...forOperators() }, "Ask")),
      ),
      h("div", { role: "status" }, result()),
    ),
  ];
}
