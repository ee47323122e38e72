// The clients that are furthest behind, lose most, or are busiest.

import { redraw } from "../dom.js";
import { NONE, count, rate } from "../format.js";
import { poll } from "../poll.js";
import { remember } from "../route.js";
import { badge, bar, card, choice, clientLink, empty, heading, loaded, table } from "../widgets.js";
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
      loaded(source, ({ items }) => ranking(items, ORDERS[by()])),
    ),
  ];
}

function ranking(items, { title, nobody }) {
  if (items.length === 0) return empty(nobody);
  const largest = Math.max(...items.map((client) => client.queued));
  const columns = [
    ["Client", (client) => clientLink(client.client_id), "wide"],
    ["Node", (client) => client.node],
    ["Backlog", (client) => bar(client.queued / largest, count(client.queued))],
    ["Waits for", (client) => WAITS_FOR[client.waits_for] ?? NONE],
    ["In flight", (client) => count(client.inflight), "number"],
    ["Gets", (client) => rate(client.sent_per_s), "number"],
    ["Sends", (client) => rate(client.received_per_s), "number"],
    ["Loses", (client) => (client.dropped_per_s > 0 ? badge("warn", rate(client.dropped_per_s)) : rate(0)), "number"],
    ["Lost in all", (client) => count(client.dropped), "number"],
  ];
  return table(title, columns, items, (client) => client.client_id);
}
