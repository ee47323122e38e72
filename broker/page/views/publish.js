// Publishes one message.

import { mayOperate, request } from "../api.js";
import { h, redraw } from "../dom.js";
import { clock } from "../format.js";
import { href } from "../route.js";
import { card, checkbox, field, forOperators, form, heading, input, name, note, select, sentence } from "../widgets.js";

const QOS = [
  ["0", "0: at most once"],
  ["1", "1: at least once"],
  ["2", "2: exactly once"],
];
const ENCODINGS = [
  ["text", "Text"],
  ["hex", "Hex"],
];

export function publish({ params }) {
  let result = null;
  let isBusy = false;

  async function send(values) {
    if (isBusy) return;
    isBusy = true;
    redraw();
    try {
      const { matched } = await request("POST", "publish", { body: message(values) });
      result = published(values.topic, matched);
    } catch (error) {
      result = note("bad", sentence(error.message));
    }
    isBusy = false;
    redraw();
  }

  return () => [
    heading("Publish", "Send a message to the subscribers of a topic."),
    card(
      { title: "Message" },
      !mayOperate() && note("info", "Your token has the role viewer. Publishing needs the role operator."),
      form(
        send,
        field(
          "Topic",
          input({ name: "topic", value: params.topic, required: true, placeholder: "plant/line-1/command" }),
          "full",
        ),
        field("Payload", h("textarea", { name: "payload", rows: 7, spellcheck: "false" }), "full"),
        field("Written as", select({ name: "encoding" }, ENCODINGS)),
        field("QoS", select({ name: "qos" }, QOS)),
        field("Content type (optional)", input({ name: "content_type" })),
        field("Expires after (s, optional)", input({ name: "expiry_s", type: "number", min: 1 })),
        checkbox("Retain", { name: "retain" }),
        h("div.buttons", h("button.primary", { "aria-disabled": isBusy, ...forOperators() }, "Publish")),
      ),
      h("div", { role: "status" }, result),
    ),
  ];
}

function message({ topic, payload, encoding, qos, retain, content_type, expiry_s }) {
  return {
    topic,
    ...(encoding === "hex" ? { payload_base64: hexToBase64(payload) } : { payload }),
    qos: Number(qos),
    retain: Boolean(retain),
    content_type: content_type || undefined,
    expiry_s: Number(expiry_s) || undefined,
  };
}

function hexToBase64(text) {
  const digits = text.replace(/\s/g, "");
  if (!/^([0-9a-f]{2})*$/i.test(digits)) throw new Error("the payload is not hex: write pairs of digits, such as `00 ff 1a`");
  return btoa(digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16))));
}

function published(topic, matched) {
  return note(
    matched ? "ok" : "info",
    `Published at ${clock(Date.now())} to `,
    name(topic),
    matched ? [". ", h("a", { href: href("receivers", { topic }) }, "See who gets it")] : ". No subscription matches it.",
  );
}
