// The messages and bytes of the filters in `metrics.topics`.

import { now } from "../api.js";
import { h } from "../dom.js";
import { NONE, bytes, count, rate } from "../format.js";
import { poll } from "../poll.js";
import { card, empty, heading, loaded, name, table } from "../widgets.js";

/** @typedef {{name: string, filter: string, messages: number, bytes: number, perS?: number, bytesPerS?: number}} Count */

/** @type {[string, (one: Count) => unknown, string?][]} */
const COLUMNS = [
  ["Name", (one) => name(one.name)],
  ["Filter", ({ filter }) => name(filter), "wide"],
  ["Messages", ({ messages }) => count(messages), "number"],
  ["Rate", ({ perS }) => rate(perS), "number"],
  ["Payloads", (one) => bytes(one.bytes), "number"],
  ["Traffic", ({ bytesPerS }) => (bytesPerS == null ? NONE : `${bytes(Math.round(bytesPerS))}/s`), "number"],
];

/** @param {Count} one */
const key = (one) => `${one.name} ${one.filter}`;

/**
 * @param {{signal: AbortSignal}} visit
 * @returns {() => unknown}
 */
export function counts({ signal }) {
  /** @type {{at: number, items: Count[]} | null} */
  let last = null;
  /** @param {(path: string) => Promise<{items: Count[], missing?: string[]}>} get */
  async function load(get) {
    const [page, before] = [await get("topic-counts"), last];
    // A sum without one node gives no rate.
    last = page.missing ? null : { at: now(), items: page.items };
    for (const one of page.items) {
      const old = last && before?.items.find((other) => key(other) === key(one));
      if (!old || old.messages > one.messages) continue;
      const seconds = (last.at - before.at) / 1000;
      Object.assign(one, { perS: (one.messages - old.messages) / seconds, bytesPerS: (one.bytes - old.bytes) / seconds });
    }
    return page;
  }
  const source = poll(signal, load);
  /** @param {{items: Count[]}} page */
  const list = ({ items }) =>
    items.length
      ? table("Counted filters", COLUMNS, items, key)
      : empty("No counted filters", "Name them in the table ", h("code", "[metrics.topics]"), " of the configuration.");
  return () => [
    heading("Counts", "What was published to these filters, since the start of each node."),
    card({ title: "Counted filters" }, loaded(source, list)),
  ];
}
