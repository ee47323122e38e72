// Shows the payload of a message as text, JSON or hex.

import { h, redraw } from "./dom.js";
import { bytes, visible } from "./format.js";
import { choice, muted, note } from "./widgets.js";

const SHOWN_BYTES_MAX = 64 << 10;
const INDENT_MAX = 20;
const FORMATS = [
  ["text", "Text"],
  ["json", "JSON"],
  ["hex", "Hex"],
];

const decode = (base64, max) =>
  Uint8Array.from(atob(base64.slice(0, Math.ceil(max / 3) * 4)).slice(0, max), (char) => char.charCodeAt(0));
const asText = (data) => new TextDecoder("utf-8", { ignoreBOM: true }).decode(data, { stream: true });
const isBinary = (text) => /[\0-\b\ufffd]/.test(text);
const hexPairs = (data) => Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** The beginning of a payload, for a table. */
export function preview(base64) {
  const data = decode(base64, 100);
  if (data.length === 0) return muted("empty");
  const text = asText(data);
  const shown = isBinary(text) ? hexPairs(data.subarray(0, 24)) : visible(text, Infinity);
  return h("bdi.name", shown, data.length > (isBinary(text) ? 24 : 99) && "…");
}

/** Returns a function that describes a payload of `size` bytes. It guesses the format until the user chooses one. */
export function payloadViewer() {
  let chosen, last;
  const choose = (format) => {
    chosen = format;
    redraw();
  };
  return (base64, size) => {
    if (last?.base64 !== base64 || last.chosen !== chosen) last = { base64, chosen, ...layOut(base64, chosen) };
    return h(
      "div.payload",
      h(
        "div.tools",
        choice("Format", FORMATS, last.format, choose),
        last.length < size && muted(`the first ${bytes(last.length)} of ${bytes(size)}`),
      ),
      last.isNotJson && note("info", "This is not valid JSON, so it is shown as text."),
      h(
        "pre",
        { class: last.format, tabindex: 0, role: "group", "aria-label": "Payload" },
        last.length ? last.content : muted("empty"),
      ),
    );
  };
}

function layOut(base64, chosen) {
  const data = decode(base64, SHOWN_BYTES_MAX);
  const text = asText(data);
  const isJson = parses(text);
  const format = chosen ?? (isBinary(text) ? "hex" : isJson && /^\s*[[{]/.test(text) ? "json" : "text");
  const content = format === "hex" ? hexDump(data) : format === "json" && isJson ? indented(text) : text;
  return { format, content, length: data.length, isNotJson: format === "json" && !isJson };
}

function parses(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Indents valid JSON token by token. Parsing and printing it would round large numbers and drop repeated keys. */
function indented(text) {
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g);
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  return tokens.map((token, index) => {
    if (token === "{" || token === "[") depth += 1;
    if (token === "}" || token === "]") depth -= 1;
    if (token === "{" || token === "[" || token === ",") return token + newLine();
    if (token === "}" || token === "]") return newLine() + token;
    if (token === ":") return ": ";
    return h("bdi", { class: tokens[index + 1] === ":" ? "key" : token.startsWith('"') ? "string" : null }, token);
  });
}

function hexDump(data) {
  const lines = [];
  for (let at = 0; at < data.length; at += 16) {
    const row = data.subarray(at, at + 16);
    const letters = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    lines.push(`${at.toString(16).padStart(4, "0")}  ${hexPairs(row).padEnd(47)}  ${letters}`);
  }
  return lines.join("\n");
}

/**
 * The payload of a record or an answer of the API.
 * @param {{payload?: string, payload_base64?: string}} message
 * @param {number} charsMax
 * @returns {string}
 */
export function base64Of({ payload = "", payload_base64 }, charsMax) {
  const data = new TextEncoder().encode(payload.slice(0, charsMax));
  return payload_base64 ?? btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));
}
