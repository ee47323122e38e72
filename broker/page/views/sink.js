// One sink: its state, its charts and its dead letters.

import { now, request } from "../api.js";
import { Chart } from "../chart.js";
import { focus, h, redraw } from "../dom.js";
import { NONE, bytes, count, rate, short } from "../format.js";
import { paged } from "../pager.js";
import { base64Of, payloadViewer, preview } from "../payload.js";
import { poll } from "../poll.js";
import { href } from "../route.js";
import { action, button, card, clientLink, empty, facts, heading, loaded, moment, name, note, sentence, table } from "../widgets.js";
import { askChange, askDrop, askRemove, askResend, askToggle, verbOf } from "./sink-dialogs.js";
import { trial } from "./sink-trial.js";
import { filtersOf, lagOf, stateOf, targetOf } from "./sinks.js";

/**
 * @typedef {import("./sinks.js").Sink} Sink
 * @typedef {(path: string, query?: object) => Promise<any>} Get
 * @typedef {object} Letter
 * @property {string} id
 * @property {string} topic
 * @property {string} clientid
 * @property {number} timestamp
 * @property {string} reason
 * @property {number} bytes
 * @property {string} [payload]
 * @property {string} [payload_base64]
 */

/** Ten minutes. The nodes keep no history of a sink, so the charts begin when the view is opened. */
const SAMPLES_MAX = 300;
const DEAD_EVERY_MS = 4000;
const PREVIEW_CHARS = 200;

/**
 * @param {{signal: AbortSignal, params: Record<string, string>}} visit
 * @returns {() => unknown}
 */
export function sink({ signal, params }) {
  if (!params.name) return () => heading("No sink", "This address names no sink.");
  const path = `sinks/${encodeURIComponent(params.name)}`;
  const history = charts(signal);
  /** @param {Get} get */
  const load = (get) => get(path).then(history.add);
  const source = poll(signal, load);
  const letters = deadLetters(signal, path, source);
  const tried = trial(path);
  /** @type {unknown} */
  let tested = null;

  async function test() {
    tested = note("info", "Testing…");
    redraw();
    const { error, unchecked } = await request("POST", `${path}/test`).catch(({ message }) => ({ error: message }));
    const limits = unchecked && [" Not checked: ", sentence(`${unchecked}.`)];
    tested = error ? note("bad", "The test has failed. ", sentence(`${error}.`)) : note("ok", "The target accepts the sink.", limits);
    redraw();
  }
  /** @param {boolean} isDone */
  const changed = (isDone) => {
    if (isDone) tested = null;
    return source.refresh();
  };
  /** @param {Sink} data */
  const tools = (data) => [
    action("Test", test),
    action("Edit", () => askChange(data).then(changed)),
    action(verbOf(data), () => askToggle(data).then(source.refresh)),
    action("Remove", () => askRemove(data).then((isDone) => isDone && location.assign(href("sinks"))), { class: "danger" }),
  ];
  /** @param {Sink} data */
  const body = (data) => [data.error && note("bad", sentence(`${data.error}.`)), overview(data), history.describe(), letters(data), tried()];

  return () => [
    heading(name(params.name), source.data && stateOf(source.data), source.data && tools(source.data)),
    h("div", { role: "status" }, tested),
    loaded(source, body),
  ];
}

/**
 * @param {Sink} data
 * @returns {unknown}
 */
function overview(data) {
  const { queue, delivered, qos0, lanes, when } = data;
  const condition = ["Condition", when ? name(when, Infinity) : NONE];
  return h(
    "div.columns",
    card({ title: "Settings" }, facts(["Target", targetOf(data)], ["Topics", filtersOf(data)], condition, ["QoS 0", qos0 ? "taken" : "left out"], ["Lanes", lanes])),
    card(
      { title: "Messages" },
      facts(
        ["Queue", count(queue.messages)],
        ["Size", bytes(queue.bytes)],
        ["Lag", lagOf(data)],
        ["Delivered", count(delivered)],
        ["Overflowed", count(queue.overflowed)],
      ),
    ),
  );
}

/**
 * @param {AbortSignal} signal
 * @returns {{add: (data: Sink) => Sink, describe: () => unknown}}
 */
function charts(signal) {
  const flow = new Chart(signal, { title: "Delivered", hint: "messages a second", format: rate });
  const queue = new Chart(signal, { title: "Waiting", hint: "messages", format: short, steps: "whole" });
  /** @type {{at: number, data: Sink, perS: number | null}[]} */
  let samples = [];
  return {
    add(data) {
      const [at, last] = [now(), samples.at(-1)];
      // A lane that does not answer counts as 0, so the sum may fall, and jump back.
      const highest = Math.max(...samples.map((one) => one.data.delivered));
      const perS = last && at > last.at ? (1000 * Math.max(0, data.delivered - highest)) / (at - last.at) : null;
      samples = [...samples.slice(1 - SAMPLES_MAX), { at, data, perS }];
      const times = samples.map((one) => one.at);
      flow.update(times, [{ label: "delivered", values: samples.map((one) => one.perS) }]);
      queue.update(times, [
        { label: "queue", values: samples.map((one) => one.data.queue.messages) },
        { label: "dead letters", values: samples.map((one) => one.data.dead) },
      ]);
      return data;
    },
    describe: () => h("div.charts.few", flow.describe(), queue.describe()),
  };
}

/**
 * @param {AbortSignal} signal
 * @param {string} path
 * @param {{refresh: () => unknown}} state
 * @returns {(data: Sink) => unknown}
 */
function deadLetters(signal, path, state) {
  /** @type {(get: Get, page: object) => unknown} */
  const load = (get, page) => get(`${path}/dead`, page);
  const source = paged(signal, load, { limit: 20, everyMs: DEAD_EVERY_MS });
  const viewer = payloadViewer();
  /** @type {Letter | null} */
  let shown = null;
  /** @param {Letter | null} letter */
  const show = (letter) => {
    shown = letter;
    focus(letter ? "#letter" : "#dead");
  };
  /** @param {boolean} isDone */
  const changed = (isDone) => {
    if (isDone) shown = null;
    return isDone && Promise.all([source.rewind(), state.refresh()]);
  };
  /** @type {[string, (letter: Letter) => unknown, string?][]} */
  const columns = [
    ["Time", ({ timestamp }) => moment(new Date(timestamp).toISOString())],
    ["Client", ({ clientid }) => (clientid ? clientLink(clientid) : NONE)],
    ["Topic", ({ topic }) => name(topic), "wide"],
    ["Payload", (letter) => preview(base64Of(letter, PREVIEW_CHARS)), "wide"],
    ["Reason", ({ reason }) => sentence(reason), "wide"],
    ["", (letter) => button("Read", () => show(letter)), "actions"],
  ];
  /** @param {Letter} letter */
  const key = ({ id }) => id;
  /** @param {{items: Letter[]}} page */
  const list = ({ items }) => (items.length ? table("Dead letters", columns, items, key, null) : empty("No dead letters"));
  return (data) => {
    /** @type {(label: string, ask: (data: Sink) => Promise<boolean>) => unknown} */
    const tool = (label, ask) => data.dead > 0 && action(label, () => ask(data).then(changed));
    const tools = [tool("Resend all", askResend), tool("Drop all", askDrop), source.controls()];
    return [
      card({ title: "Dead letters", id: "dead", hint: `${count(data.dead)} refused, oldest first`, tools }, loaded(source, list)),
      shown &&
        card(
          { title: "Dead letter", id: "letter", tools: button("Close", () => show(null)) },
          facts(["Topic", name(shown.topic, Infinity)], ["Id", name(shown.id)], ["Reason", sentence(shown.reason)]),
          viewer(base64Of(shown, Infinity), shown.bytes),
        ),
    ];
  };
}
