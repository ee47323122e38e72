// Traces: what happens to the messages of one client or topic filter, for a limited time.

import { request } from "../api.js";
import { toast } from "../dialog.js";
import { focus, h } from "../dom.js";
import { NONE, bytes, clock, preciseClock, visible, words } from "../format.js";
import { paged } from "../pager.js";
import { preview } from "../payload.js";
import { poll } from "../poll.js";
import {
  action,
  ahead,
  badge,
  card,
  checkbox,
  clientLink,
  empty,
  field,
  forOperators,
  form,
  heading,
  input,
  loaded,
  name,
  select,
  sentence,
  table,
  tag,
} from "../widgets.js";

const LIST_EVERY_MS = 5000;
const DURATIONS = [
  ["60", "1 minute"],
  ["300", "5 minutes"],
  ["3600", "1 hour"],
];

export function topicTrace({ signal, params }) {
  const describe = traceCard(signal, { topic: params.topic });
  return () => [heading("Trace a topic", "Record what happens to each message of a filter, on all nodes."), describe()];
}

/** The traces of `client`. Without a client, the traces of topics, with `topic` as a suggestion for a new one. */
export function traceCard(signal, { client, topic }) {
  let chosen;
  const traces = poll(signal, loadTraces, LIST_EVERY_MS);
  const records = paged(signal, (get, page) => (chosen ? get(`traces/${encodeURIComponent(chosen)}/records`, page) : undefined));

  async function loadTraces(get) {
    const page = await get("traces");
    const items = page.items.filter((trace) => (client ? trace.client === client : trace.topic !== null));
    items.sort((a, b) => b.started_at.localeCompare(a.started_at));
    if (!items.some(({ id }) => id === chosen)) choose(items[0]?.id);
    return { ...page, items };
  }

  function choose(id) {
    chosen = id;
    records.rewind();
  }

  async function change(send) {
    try {
      choose((await send())?.id);
      await traces.refresh();
    } catch (error) {
      toast("bad", sentence(error.message));
    }
  }

  function start({ filter, seconds, payloads }) {
    const body = { ...(client ? { client } : { topic: filter }), duration_s: Number(seconds), payloads: Boolean(payloads) };
    change(() => request("POST", "traces", { body }));
  }

  function remove(id) {
    choose(undefined);
    focus("#trace", { preventScroll: true });
    change(() => request("DELETE", `traces/${encodeURIComponent(id)}`));
  }

  function recorded({ items }) {
    const trace = items.find(({ id }) => id === chosen);
    if (!trace) return null;
    const options = items.map((one) => [one.id, `${clock(one.started_at)} ${visible(one.topic ?? "", 40)}`]);
    return [
      h(
        "div.toolbar",
        select(
          { key: chosen && items.length, "aria-label": "Trace", onchange: ({ target }) => choose(target.value) },
          options,
          chosen,
        ),
        trace.running
          ? h("span", badge("ok", "recording"), " ends ", ahead(trace.ends_at))
          : tag(trace.full ? "ended early: it is full" : "ended"),
        action(trace.running ? "Stop and delete" : "Delete", () => remove(trace.id)),
        h("div.tools", records.controls()),
      ),
      loaded(records, (page) => recordTable(page, client)),
    ];
  }

  return () =>
    card(
      { title: "Trace", id: "trace", hint: client && "record each message of this client" },
      form(
        start,
        !client && field("Topic filter", input({ name: "filter", value: topic, required: true, placeholder: "plant/#" }), "grow"),
        field("Duration", select({ name: "seconds" }, DURATIONS)),
        checkbox("With payloads", { name: "payloads" }),
        h("button", forOperators(), "Start trace"),
      ),
      loaded(traces, recorded),
    );
}

function recordTable({ items }, client) {
  if (items.length === 0) return empty("Nothing is recorded yet");
  const columns = [
    ["Time", ({ at }) => preciseClock(at)],
    ["Event", ({ event, reason }) => (reason ? `${words(event)}: ${words(reason)}` : words(event))],
    ["Node", ({ node }) => node],
    !client && ["Client", ({ client_id }) => (client_id ? clientLink(client_id) : NONE)],
    ["Topic", ({ topic }) => name(topic), "wide late"],
    ["QoS", ({ qos }) => qos ?? NONE],
    ["Size", (record) => bytes(record.bytes), "number"],
    [
      "Detail",
      ({ detail, payload_base64 }) => [detail && sentence(detail), payload_base64 != null && h("div", preview(payload_base64))],
      "wide late",
    ],
  ];
  return table("Trace records", columns.filter(Boolean), items, (record, index) => [record.at, index], null);
}
