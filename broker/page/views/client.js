// One client: connected, offline, or known only from its events.

import { clientPath, request } from "../api.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { NONE, bytes, count, duration, plural, words } from "../format.js";
import { paged } from "../pager.js";
import { poll } from "../poll.js";
import {
  action,
  ago,
  badge,
  card,
  empty,
  facts,
  fullIn,
  heading,
  loaded,
  moment,
  muted,
  name,
  note,
  sentence,
  table,
  tag,
} from "../widgets.js";
import { options } from "./subscriptions.js";
import { askBan } from "./bans.js";
import { traceCard } from "./trace.js";
import { whyCard } from "./why.js";

/** What holds up the messages of a client, by its field `waits_for`. */
export const WAITS_FOR = { socket: "it to read", ack: "its acks" };
const TITLE_CHARS_MAX = 200;
/** A smaller backlog is normal for a busy client. */
const BEHIND_MIN = 100;
const EVENT_TONES = {
  connected: "ok",
  refused: "bad",
  subscribe_refused: "bad",
  publish_refused: "bad",
  delivery_refused: "bad",
  invalid_packet: "bad",
  dropped: "warn",
  disconnected: "info",
};

export function client({ signal, params }) {
  const { id } = params;
  if (!id) return () => heading("No client", "This address names no client.");
  const path = clientPath(id);
  const state = poll(signal, (get) => loadState(get, id));
  const subscriptions = paged(signal, (get, page) => get("subscriptions", { client: id, ...page }), { everyMs: 4000 });
  let newestEvents = [];
  const loadEvents = async (get, page) => {
    const answer = await get(`${path}/events`, page);
    if (!page.cursor) newestEvents = answer.items;
    return answer;
  };
  const events = path && paged(signal, loadEvents, { limit: 15 });
  const why = whyCard(signal, params, { client: id, filters: () => subscriptions.data?.items.map(({ filter }) => filter) ?? [] });
  const trace = traceCard(signal, { client: id });
  const refresh = () => [state, events].forEach((source) => source?.refresh());

  const tools = () => [
    path &&
      action("Close connection", () => state.data?.client && askClose(id, path, state.data.client).then(refresh), {
        "aria-disabled": !state.data?.client,
      }),
    path &&
      action("Purge session", () => state.data?.session && askPurge(id, state.data).then(refresh), {
        class: "danger",
        "aria-disabled": !state.data?.session,
      }),
    action("Ban", () => askBan(banChoices(id, state.data?.client)).then(refresh), { class: "danger" }),
  ];

  return () => [
    heading(name(id, TITLE_CHARS_MAX), state.data && presence(state.data), tools()),
    loaded(state, (data) => [
      diagnosis(data, newestEvents),
      (data.client || data.session) && h("div.columns", connectionCard(data), queueCard(data)),
    ]),
    why(),
    card(
      { title: "Subscriptions", tools: subscriptions.controls() },
      loaded(subscriptions, ({ items }) => subscriptionTable(items, subscriptions.order)),
    ),
    card(
      { title: "Events", hint: "newest first", tools: events?.controls() },
      events ? loaded(events, eventTable) : unaddressable(),
    ),
    trace(),
  ];
}

/** The lists are sorted by id, so the exact id is the first with its prefix. Unlike a path, a query can hold any id. */
async function loadState(get, id) {
  const query = { prefix: id, limit: 1 };
  const pages = await Promise.all([get("clients", { ...query, state: "connected" }), get("sessions", query)]);
  const [client, session] = pages.map(({ items }) => items.find(({ client_id }) => client_id === id));
  return { client, session, missing: pages.flatMap((page) => page.missing ?? []) };
}

function presence({ client, session }) {
  if (client) return [badge("ok", "connected"), ` to ${client.node}, `, ago(client.connected_at)];
  if (session) return [badge("warn", "offline"), session.away_since && [" left ", ago(session.away_since)]];
  return badge("info", "not connected");
}

/** Says at once why a client gets nothing, where that does not depend on the topic. */
function diagnosis({ client, session }, events) {
  const explained = (event) => event && [" ", sentence(event.detail ?? words(event.reason ?? event.kind)), "."];
  const last = events.find(({ kind }) => ["connected", "disconnected", "refused"].includes(kind));
  if (!client) {
    if (last?.kind === "refused") return note("bad", h("strong", "Its last attempt to connect was refused."), explained(last));
    const title = session
      ? "It is offline. The cluster keeps its session."
      : "It is not connected and has no session, so it gets nothing.";
    const dropped = session?.queue?.dropped;
    const lost = dropped > 0 && ` Its full queue has dropped ${plural(dropped, "message")}.`;
    return note("warn", h("strong", title, lost), last?.kind === "disconnected" && explained(last));
  }
  const sinceConnect = last ? events.slice(0, events.indexOf(last)) : events;
  const refusal = sinceConnect.find(({ kind }) => kind === "subscribe_refused" || kind === "delivery_refused");
  const drop = sinceConnect.find(({ kind }) => kind === "dropped");
  if (refusal)
    return note(
      "bad",
      h("strong", `A ${refusal.kind === "subscribe_refused" ? "subscription" : "delivery"} was refused.`),
      explained(refusal),
    );
  if (client.subscriptions === 0) return note("info", h("strong", "It has no subscription, so it gets no messages."));
  if (client.dropped > 0) return note("warn", h("strong", `It has lost ${plural(client.dropped, "message")}.`), explained(drop));
  return client.queued >= BEHIND_MIN && note("warn", h("strong", `It is ${plural(client.queued, "message")} behind.`));
}

function connectionCard({ client, session }) {
  const kept =
    session?.expiry_s === null ? "kept forever" : session?.expiry_s ? `kept for ${duration(session.expiry_s)}` : "not kept";
  return card(
    { title: client ? "Connection" : "Session" },
    facts(
      ["User", name(client?.username ?? session?.user)],
      client && ["Address", client.address],
      client && ["Listener", client.listener],
      client && ["MQTT", client.version],
      client && ["Keep alive", client.keep_alive_s ? duration(client.keep_alive_s) : "off"],
      ["Session", kept],
      session?.queue && ["Stored on", session.replicas.join(", ")],
      session?.will_bytes > 0 && ["Will", bytes(session.will_bytes)],
    ),
  );
}

function queueCard({ client, session }) {
  const queue = session?.queue;
  return card(
    { title: "Messages" },
    facts(
      ["Backlog", count(client ? client.queued : queue?.messages)],
      ["In flight", count(client ? client.inflight : queue?.in_flight)],
      client && ["Waits for", WAITS_FOR[client.waits_for]],
      (client || queue) && ["Dropped", count(client ? client.dropped : queue.dropped)],
      queue?.full_in_s != null && ["Full in", fullIn(queue.full_in_s)],
      client && ["Sent to it", count(client.sent)],
      client && ["Received from it", count(client.received)],
      queue && ["Stored size", bytes(queue.bytes)],
      queue?.oldest_since && ["Oldest", ago(queue.oldest_since)],
    ),
  );
}

function subscriptionTable(items, order) {
  if (items.length === 0) return empty("No subscriptions");
  const columns = [
    ["Filter", ({ filter }) => name(filter, TITLE_CHARS_MAX), "wide"],
    ["QoS", ({ qos }) => qos],
    ["Options", options],
  ];
  return table("Subscriptions", columns, items, ({ filter }) => filter, order);
}

function eventTable({ items }) {
  if (items.length === 0)
    return empty("No events", "No node remembers this id. Check its spelling. A node forgets events when it restarts.");
  const kind = ({ kind }) => (EVENT_TONES[kind] ? badge(EVENT_TONES[kind], words(kind)) : tag(words(kind)));
  const reason = ({ reason, detail }) => sentence(detail ?? words(reason ?? NONE));
  const columns = [
    ["Time", ({ at }) => moment(at)],
    ["Event", (event) => [kind(event), event.count > 1 && [" ", muted(`${count(event.count)} times`)]]],
    ["What happened", reason, "wide late"],
    ["Node", ({ node }) => node],
    ["Address", ({ address }) => address ?? NONE],
  ];
  return table("Events", columns, items, (event) => [event.at, event.node, event.kind, event.reason, event.detail], null);
}

const unaddressable = () =>
  note(
    "info",
    "A browser cannot put this id into a path. Use ",
    h("code", "flotte ctl clients"),
    " for its events, or to close it.",
  );

function askClose(id, path, { session, queued, inflight }) {
  const unsent = session === "live" ? queued - inflight : 0;
  return confirm({
    title: "Close this connection?",
    text: [
      name(id),
      " is disconnected. It can connect again at once, and a session that outlives its connection stays. ",
      unsent > 0 && h("strong", `Its clean session ends, and loses ${plural(unsent, "unsent message")}.`),
    ],
    verb: "Close connection",
    run: () => request("DELETE", path).then(() => "The connection is closed."),
  });
}

function askPurge(id, { client, session: { queue, will_bytes } }) {
  const held = queue && `${plural(queue.messages, "queued message")} and ${plural(queue.subscriptions, "subscription")}`;
  return confirm({
    title: "Purge this session?",
    text: [
      "The session of ",
      name(id),
      client ? " ends, and the client is disconnected. " : " ends. ",
      held && h("strong", `This deletes ${held}. `),
      will_bytes > 0 && "Its will is published.",
    ],
    verb: "Purge session",
    // A client that has come back meanwhile keeps its session.
    run: () =>
      request("DELETE", `sessions/${encodeURIComponent(id)}`, { query: { away: !client } }).then(
        () => "The session is purged.",
      ),
  });
}

function banChoices(id, client) {
  const host = /^\[?(.+?)\]?:\d+$/.exec(client?.address ?? "")?.[1];
  return { client: id, ...(client?.username && { user: client.username }), ...(host && { address: host }) };
}
