// Sinks, with their state, their queues and their dead letters.

import { request } from "../api.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { NONE, bytes, count, duration } from "../format.js";
import { paged } from "../pager.js";
import { action, badge, card, empty, heading, loaded, muted, name, table, unseen } from "../widgets.js";

/**
 * @typedef {object} Sink
 * @property {string} name
 * @property {string[]} topics
 * @property {"up" | "down" | "paused"} state
 * @property {string | null} error
 * @property {{messages: number, bytes: number, lag_ms: number, overflowed: number}} queue
 * @property {number} delivered
 * @property {number} dead
 * @property {{url: string}} [http]
 * @property {{url: string}} [postgres]
 * @property {{topic: string}} [kafka]
 */

const LEVELS = { up: "ok", down: "bad", paused: "warn" };

/** @type {[string, (sink: Sink) => unknown, string?][]} */
const COLUMNS = [
  ["Sink", (sink) => [name(sink.name), h("div", muted(name((sink.http ?? sink.postgres)?.url ?? `Kafka: ${sink.kafka?.topic}`)))], "wide"],
  ["State", ({ state, error }) => [h("div.badges", badge(LEVELS[state], state)), error && h("div", muted(error))], "wide"],
  ["Topics", ({ topics }) => h("ul.plain", topics.map((filter) => h("li", name(filter)))), "wide"],
  ["Queue", ({ queue }) => [count(queue.messages), h("div", muted(bytes(queue.bytes)))], "number"],
  ["Lag", ({ queue }) => (queue.messages ? duration(queue.lag_ms / 1000) : NONE), "number"],
  ["Delivered", ({ delivered }) => count(delivered), "number"],
  ["Dead letters", ({ dead }) => count(dead), "number"],
  ["Overflowed", ({ queue }) => count(queue.overflowed), "number"],
];

/**
 * @param {{signal: AbortSignal}} visit
 * @returns {() => unknown}
 */
export function sinks({ signal }) {
  /** @type {(get: (path: string, query: object) => unknown, page: object) => unknown} */
  const load = (get, page) => get("sinks", page);
  const source = paged(signal, load);
  /** @param {Sink} sink */
  const toggle = (sink) => action([verbOf(sink), unseen(` ${sink.name}`)], () => askToggle(sink).then(source.refresh));
  /** @param {Sink} sink */
  const key = (sink) => sink.name;
  /** @param {{items: Sink[]}} page */
  const list = ({ items }) =>
    items.length
      ? table("All sinks", [...COLUMNS, ["", toggle, "actions"]], items, key, source.order)
      : empty("No sinks", h("code", "flotte ctl sinks set"), " sends messages to an HTTP service, PostgreSQL or Kafka.");
  return () => [
    heading("Sinks", "A message waits in the queue of a sink until the target has taken it."),
    card({ title: "All sinks", tools: source.controls() }, loaded(source, list)),
  ];
}

/**
 * @param {Sink} sink
 * @returns {string}
 */
function verbOf(sink) {
  return sink.state === "paused" ? "Resume" : "Pause";
}

/**
 * @param {Sink} sink
 * @returns {Promise<boolean>}
 */
function askToggle(sink) {
  const paused = sink.state !== "paused";
  return confirm({
    title: `${verbOf(sink)} the sink ${sink.name}?`,
    text: paused ? "Its messages wait in its queue until that is full." : "It sends its queue to the target.",
    verb: verbOf(sink),
    isHarmless: true,
    async run() {
      await request("POST", "sinks", { body: { name: sink.name, paused } });
      return paused ? "The sink is paused." : "The sink is resumed.";
    },
  });
}
