// The state of the cluster at a glance: problems, the usual suspects, and ten minutes of charts.

import { connection } from "../api.js";
import { Chart } from "../chart.js";
import { h, redraw } from "../dom.js";
import { bytes, count, milliseconds, plural, rate, short, words } from "../format.js";
import { History } from "../history.js";
import { poll } from "../poll.js";
import { href, remember } from "../route.js";
import { ago, bar, card, choice, empty, fullIn, heading, loaded, name, note, oldMark, sentence, table } from "../widgets.js";
import { restartedLast, survival, unspread } from "./nodes.js";
import { queueHref, queueState } from "./slow.js";

const TILES_EVERY_MS = 4000;
/** Drops come in bursts, so their tile shows the mean of some samples. */
const DROP_SAMPLES = 5;
/** Nodes that started within this time were started as one cluster. */
const TOGETHER_MS = 2000;

const sum = (values) => values.reduce((total, value) => total + value, 0);
const mean = (values) => (values.length ? sum(values) / values.length : null);
const worst = (values) => Math.max(...values);

/** Lines that combine the nodes. Each of `keys` maps the label of a line to a field of the samples. */
const combined = (combine, keys) => (nodes) =>
  Object.entries(keys).map(([label, key]) => ({ label, nodes, read: (sample) => sample[key], combine }));
const byNode = (key) => (nodes) =>
  nodes.map((node) => ({ label: node, nodes: [node], read: (sample) => sample[key], combine: sum }));

function byReason(nodes, history) {
  const reasons = history.samples(nodes).flatMap((sample) => Object.entries(sample.dropped_per_s));
  const seen = [...new Set(reasons.filter(([, value]) => value > 0).map(([reason]) => reason))].sort();
  if (seen.length === 0) return [{ label: "none", nodes, read: () => 0, combine: sum }];
  return seen.map((reason) => ({
    label: words(reason),
    nodes,
    read: (sample) => sample.dropped_per_s[reason] ?? 0,
    combine: sum,
  }));
}

const latency = (kind) => combined(worst, { p99: `${kind}_p99_ms`, median: `${kind}_p50_ms` });
const CHARTS = [
  { title: "Messages", hint: "per second", format: short, lines: combined(sum, { in: "received_per_s", out: "sent_per_s" }) },
  { title: "Connections", format: count, steps: "whole", lines: byNode("connections") },
  { title: "Drops by reason", hint: "per second", format: short, lines: byReason },
  { title: "Time to deliver", hint: "slowest node", format: milliseconds, isSparse: true, lines: latency("deliver") },
  { title: "Time to acknowledge", hint: "slowest node", format: milliseconds, isSparse: true, lines: latency("ack") },
  { title: "Queued messages", format: short, steps: "whole", lines: byNode("queued") },
  { title: "Consensus", hint: "proposals per second", format: short, lines: byNode("proposals_per_s") },
  {
    title: "Time to store",
    hint: "p99, slowest node",
    format: milliseconds,
    isSparse: true,
    lines: combined(worst, { commit: "commit_p99_ms", "disk sync": "fsync_p99_ms" }),
  },
  { title: "Free disk space", format: bytes, steps: "bytes", lines: byNode("disk_free_bytes") },
  {
    title: "Traffic",
    hint: "per second",
    format: bytes,
    steps: "bytes",
    lines: combined(sum, { in: "bytes_in_per_s", out: "bytes_out_per_s" }),
  },
  {
    title: "CPU",
    hint: "of one core",
    format: (cores) => (cores == null ? short(null) : `${short(cores * 100)} %`),
    lines: byNode("cpu_cores"),
  },
  { title: "Memory", format: bytes, steps: "bytes", lines: byNode("memory_bytes") },
];

export function overview({ signal, params, status }) {
  const history = new History();
  const charts = CHARTS.map((spec) => new Chart(signal, spec));
  let totals = {};

  function plot() {
    const times = history.times();
    const nodes = params.node ? [params.node] : history.names();
    for (const [index, { lines }] of CHARTS.entries()) {
      const line = ({ label, nodes, read, combine }) => ({ label, values: history.values(times, nodes, read, combine) });
      charts[index].update(times, lines(nodes, history).map(line));
    }
    const total = (read) => history.values(times.slice(-1), history.names(), read, sum)[0];
    totals = {
      connections: total((sample) => sample.connections),
      subscriptions: total((sample) => sample.subscriptions),
      dropped: mean(
        history.values(times.slice(-DROP_SAMPLES), history.names(), (sample) => sum(Object.values(sample.dropped_per_s)), sum),
      ),
    };
    redraw();
  }

  const source = poll(signal, async (get) => {
    const answer = await history.load(get);
    plot();
    return answer;
  });
  const slowest = poll(signal, (get) => get("top", { by: "backlog", limit: 1 }), TILES_EVERY_MS);
  const members = poll(signal, (get) => get("nodes"), TILES_EVERY_MS);

  function nodeChoice() {
    const choose = (node) => {
      remember(params, { node });
      plot();
    };
    const options = [["", "All nodes"], ...history.names().map((node) => [node, node])];
    return (options.length > 2 || params.node) && choice("Charts of", options, params.node ?? "", choose);
  }

  return () => [
    heading("Overview", "The whole cluster in the last ten minutes.", nodeChoice()),
    // The sentences have numbers that keep changing, so a screen reader hears only their count.
    h("span.unseen", { role: "status" }, source.data && `The nodes report ${plural(source.data.problems.length, "problem")}.`),
    loaded(source, ({ problems, recent_problems: recent = [], missing, nodes }) => [
      h(
        "div.problems",
        problems.map(problem("warn", "")),
        problems.length === 0 && !missing?.length && noProblem(totals, recent),
        recent.map(problem("info", "Lately at ")),
        survival(status),
        unspread(status),
      ),
      h("div.tiles", clientsTile(totals), slowestTile(slowest), dropsTile(totals), restartTile(members)),
      history.names().length
        ? h(
            "div.charts",
            charts.map((chart) => chart.describe()),
          )
        : empty("No samples yet", "The charts appear in a few seconds."),
      roomCard(nodes.filter((one) => one.backlog_room)),
    ]),
  ];
}

function roomCard(nodes) {
  const title = "Room for backlogs";
  const used = (value, max) => (max == null ? `${bytes(value)} (no limit)` : bar(value / max, `${bytes(value)} of ${bytes(max)}`));
  const columns = [
    ["Node", ({ node }) => node],
    ["Memory", ({ backlog_room: room }) => used(room.memory_bytes, room.memory_max)],
    ["Disk", ({ backlog_room: room }) => used(room.disk_bytes, room.disk_max)],
    ["Full in", ({ backlog_room: room }) => fullIn(room.full_in_s)],
  ];
  const key = ({ node }) => node;
  return nodes.length > 0 && card({ title, hint: "beyond it, the largest queues drop messages" }, table(title, columns, nodes, key));
}

function noProblem({ dropped }, recent) {
  if (connection.isLost) return null;
  if (!dropped && recent.length) return note("ok", h("strong", "No node reports a problem now."));
  if (!dropped) return note("ok", h("strong", "All is well."), " No node reports a problem.");
  const link = h("a", { href: href("slow", { by: "drops" }) }, "See who loses them");
  return note("info", h("strong", "No node reports a problem, but messages are being dropped."), " ", link);
}

const problem = (tone, lead) => (one) => note(tone, h("strong", `${lead}${one.nodes.join(", ")}: `), sentence(`${one.text}.`));
const tile = (label, link, value, detail) =>
  h("a.card.tile", { href: link }, h("span.label", label, oldMark()), h("strong", value), h("span.muted", detail));
const pending = (source) => (source.error ? source.error.message : "Loading…");

function clientsTile({ connections, subscriptions }) {
  return tile(
    "Connected clients",
    href("clients"),
    count(connections),
    subscriptions != null && plural(subscriptions, "subscription"),
  );
}

function dropsTile({ dropped }) {
  return tile(
    "Dropped lately",
    href("slow", { by: "drops" }),
    rate(dropped),
    dropped > 0 ? "See who loses messages" : "No message is being dropped",
  );
}

function slowestTile(source) {
  const label = "Slowest subscriber";
  if (!source.data) return tile(label, href("slow"), count(null), pending(source));
  const [client] = source.data.items;
  const [queue] = source.data.queues ?? [];
  if (queue?.messages > (client?.queued ?? 0))
    return tile(label, queueHref(queue), name(queue.sink ?? queue.name, 32), `${plural(queue.messages, "message")} behind, ${queueState(queue)}`);
  if (!client) return tile(label, href("slow"), "None", "No client has a backlog");
  const detail = `${plural(client.queued, "message")} behind, on ${client.node}`;
  return tile(label, href("client", { id: client.client_id }), name(client.client_id, 32), detail);
}

function restartTile(source) {
  const label = "Restarted last";
  if (!source.data) return tile(label, href("nodes"), count(null), pending(source));
  const node = restartedLast(source.data.items);
  const started = source.data.items.filter((other) => other.started_at);
  const isTogether = (other) => Date.parse(node.started_at) - Date.parse(other.started_at) < TOGETHER_MS;
  const detail = node && [
    "Started ",
    ago(node.started_at),
    started.length > 1 && started.every(isTogether) && ", with the others",
  ];
  return tile(label, href("nodes"), node?.name ?? count(null), detail);
}
