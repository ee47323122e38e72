// Sinks, with their state, their queues and their dead letters.

import { h } from "../dom.js";
import { NONE, bytes, count, duration } from "../format.js";
import { paged } from "../pager.js";
import { href } from "../route.js";
import { action, badge, card, empty, heading, loaded, muted, name, sentence, sinkLink, table, unseen } from "../widgets.js";
import { askNew, askToggle, verbOf } from "./sink-dialogs.js";

/**
 * @typedef {object} Sink
 * @property {string} name
 * @property {string[]} topics
 * @property {boolean} qos0
 * @property {string} overflow
 * @property {number} lanes
 * @property {"up" | "down" | "paused"} state
 * @property {string | null} error
 * @property {{messages: number, bytes: number, lag_ms: number, overflowed: number}} queue
 * @property {number} delivered
 * @property {number} dead
 * @property {{url: string}} [http]
 * @property {{url: string}} [postgres]
 * @property {{topic: string}} [kafka]
 * @property {{topic: string}} [publish]
 * @property {string} [when]
 */

const LEVELS = { up: "ok", down: "bad", paused: "warn" };

/** @param {Sink} sink */
export const stateOf = ({ state }) => badge(LEVELS[state], state);
/** @param {Sink} sink */
export const targetOf = (sink) => name((sink.http ?? sink.postgres)?.url ?? (sink.publish ? `Topic: ${sink.publish.topic}` : `Kafka: ${sink.kafka?.topic}`));
/** @param {Sink} sink */
export const filtersOf = ({ topics }) => h("ul.plain", topics.map((filter) => h("li", name(filter))));
/** @param {Sink} sink */
export const lagOf = ({ queue }) => (queue.messages ? duration(queue.lag_ms / 1000) : NONE);

/** @type {[string, (sink: Sink) => unknown, string?][]} */
const COLUMNS = [
  ["Sink", (sink) => [sinkLink(sink.name), h("div", muted(targetOf(sink)))], "wide"],
  ["State", (sink) => [h("div.badges", stateOf(sink)), sink.error && h("div", muted(sentence(sink.error)))], "wide"],
  ["Topics", (sink) => [filtersOf(sink), sink.when && h("div", muted("if ", name(sink.when)))], "wide"],
  ["Queue", ({ queue }) => [count(queue.messages), h("div", muted(bytes(queue.bytes)))], "number"],
  ["Lag", lagOf, "number"],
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
      : empty("No sinks", "A sink sends messages to an HTTP service, PostgreSQL or Kafka, or publishes them in another shape.");
  const add = () => askNew((sink) => location.assign(href("sink", { name: sink.name })));
  return () => [
    heading("Sinks", "A message waits in the queue of a sink until the target has taken it.", action("Add a sink", add)),
    card({ title: "All sinks", tools: source.controls() }, loaded(source, list)),
  ];
}
