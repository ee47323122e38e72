// The clients and queues that are furthest behind, lose most, or are busiest.

import { h, redraw } from "../dom.js";
import { NONE, bytes, count, rate } from "../format.js";
import { poll } from "../poll.js";
import { href, remember } from "../route.js";
import { badge, bar, card, choice, clientLink, empty, fullIn, heading, loaded, name, table } from "../widgets.js";
import { WAITS_FOR } from "./client.js";

const LIMIT = 25;

const ORDERS = {
  backlog: { label: "Backlog", title: "Furthest behind", nobody: "No client is behind" },
  drops: {
    label: "Drops",
    title: "Losing most",

    nobody: "No client loses messages",
  },
  rate: {
    label: "Traffic",
    title: "Busiest",

    nobody: "No client is connected",
  },
};

export function queueHref({ sink, shared, name }) {
  if (sink) return href("sink", { name: sink });
  return shared ? href("shares") : href("client", { id: name });
}

export function queueState({ sink, shared, connected, name }) {
  if (sink) return name === `$sink/${sink}` ? "sink" : "dead letters of a sink";
  return shared ? (connected ? "shared" : "no member connected") : "offline";
}

const loses = ({ dropped_per_s }) => (dropped_per_s > 0 ? badge("warn", rate(dropped_per_s)) : rate(0));

const QUEUE_COLUMNS = [
  ["Offline client, shared group or sink", (queue) => h("a", { href: queueHref(queue) }, name(queue.sink ?? queue.name)), "wide"],
  ["State", queueState],
  ["Backlog", (queue) => `${count(queue.messages)} (${queue.messages_max ? `of ${count(queue.messages_max)}` : "no limit"})`],
  ["Size", (queue) => `${bytes(queue.bytes)} (of ${bytes(queue.bytes_max)})`],
  ["Full in", (queue) => fullIn(queue.full_in_s)],
  ["Loses", loses, "number"],
  ["Lost in all", (queue) => count(queue.dropped), "number"],
];

export function slow({ signal, params }) {
  const by = () => (Object.hasOwn(ORDERS, params.by) ? params.by : "backlog");
  const source = poll(signal, (get) => get("top", { by: by(), limit: LIMIT }));
  const choose = (value) => {
    remember(params, { by: value });
    source.restart();
    redraw();
  };
  const options = Object.entries(ORDERS).map(([value, { label }]) => [value, label]);
  return () => [
    heading(
      "Slow consumers",
      "A backlog is what waits in a client's queue or for its acknowledgement. A full queue loses messages.",
      choice("Order by", options, by(), choose),
    ),
    card(
      { title: ORDERS[by()].title, hint: "worst first" },
      loaded(source, ({ items, queues = [] }) => [
        items.length + queues.length === 0 && empty(ORDERS[by()].nobody),
        items.length > 0 && ranking(items, ORDERS[by()]),
        queues.length > 0 && table("Offline sessions, shared groups and sinks", QUEUE_COLUMNS, queues, (one) => [one.shared, one.name]),
      ]),
    ),
  ];
}

function ranking(items, { title }) {
  const largest = Math.max(...items.map((client) => client.queued));
  const columns = [
    ["Client", (client) => clientLink(client.client_id), "wide"],
    ["Node", (client) => client.node],
    ["Backlog", (client) => bar(client.queued / largest, count(client.queued))],
    ["Waits for", (client) => WAITS_FOR[client.waits_for] ?? NONE],
    ["In flight", (client) => count(client.inflight), "number"],
    ["Gets", (client) => rate(client.sent_per_s), "number"],
    ["Sends", (client) => rate(client.received_per_s), "number"],
    ["Loses", loses, "number"],
    ["Lost in all", (client) => count(client.dropped), "number"],
  ];
  return table(title, columns, items, (client) => client.client_id);
}
