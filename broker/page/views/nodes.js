// The members of the cluster, their consensus groups, and the checks of `flotte ctl doctor`.

import { request } from "../api.js";
import { confirm } from "../dialog.js";
import { h, redraw } from "../dom.js";
import { NONE, bytes, capital, count, plural, visible, words } from "../format.js";
import { ONCE, poll } from "../poll.js";
import { href } from "../route.js";
import { action, ago, badge, button, card, heading, loaded, muted, note, oldMark, sentence, table, tag, unseen } from "../widgets.js";

const VERDICTS = { ok: ["ok", "ok"], warn: ["warn", "warning"], fail: ["bad", "failed"] };

/** The node whose process is youngest, if any is up. */
export function restartedLast(nodes) {
  const started = nodes.filter((node) => node.started_at);
  return started.toSorted((a, b) => Date.parse(b.started_at) - Date.parse(a.started_at))[0];
}

/** What the cluster would survive, from the source of GET /status. */
export function survival(status) {
  const survives = status?.data?.survives;
  if (!survives) return null;
  const tone = survives.nodes == null ? "bad" : survives.warnings.length ? "warn" : "info";
  return note(
    tone,
    h("strong", `The cluster would survive ${survives.summary}.`),
    oldMark(),
    survives.warnings.map((warning) => h("p", sentence(`${warning}.`))),
  );
}

/** The work that more nodes do not make lighter, from the same source. */
export function unspread(status) {
  return (status?.data?.unspread ?? []).map(({ what, command }) =>
    note("info", h("p", sentence(`${what}.`)), h("p", "To spread it now: ", h("code", h("bdi", visible(command, 2000))))),
  );
}

export function nodes({ signal, status }) {
  const members = poll(signal, (get) => get("nodes"));
  const groups = poll(signal, (get) => get("groups"), 5000);
  // The checks write to the disks, so they run only on request.
  const doctor = poll(signal, (get) => get("doctor", { limit: 1000 }), ONCE);
  const check = () => {
    if (!doctor.isLoading) doctor.refresh();
    redraw();
  };
  return () => [
    heading("Nodes", "Drain a node before you stop it: its clients move to the others."),
    survival(status),
    unspread(status),
    status?.data?.survives?.zones.length > 0 && card({ title: "Zones" }, zoneTable(status.data.survives.zones)),
    card(
      { title: "Members" },
      loaded(members, ({ items }) => memberTable(items, members.refresh, status?.data?.survives?.critical_nodes ?? [])),
    ),
    card(
      {
        title: "Doctor",
        hint: "checks of each machine",
        tools: button(doctor.isLoading ? "Checking…" : "Check again", check, { "aria-disabled": doctor.isLoading }),
      },
      loaded(doctor, findings),
    ),
    card({ title: "Session groups", hint: "durable sessions, each group with its own consensus" }, loaded(groups, groupTable)),
  ];
}

function zoneTable(zones) {
  const loss = ({ needed_by }) =>
    needed_by.length ? badge("warn", `no majority in ${plural(needed_by.length, "group")}`) : badge("ok", "all groups serve");
  const health = ({ up, nodes }) => (up === 0 ? badge("bad", "down") : up < nodes ? badge("warn", "partly down") : badge("ok", "up"));
  const columns = [
    ["Zone", ({ name }) => h("strong", name)],
    ["State", health],
    ["Nodes up", ({ up, nodes }) => `${up} of ${nodes}`],
    ["Without it", (zone) => (zone.up || zone.needed_by.length ? loss(zone) : muted("the other zones serve"))],
  ];
  return table("Zones", columns, zones, ({ name }) => name);
}

function memberTable(items, refresh, critical) {
  const last = restartedLast(items);
  const drain = (node) =>
    action([node.draining ? "Undo drain" : "Drain", unseen(` ${node.name}`)], () => askDrain(node, items, critical).then(refresh));
  const columns = [
    ["Node", (node) => h("strong", node.name)],
    ["State", state],
    ...(items.some((node) => node.zone) ? [["Zone", (node) => node.zone ?? NONE]] : []),
    [
      "Started",
      (node) => h("div.badges", ago(node.started_at), node === last && items.length > 1 && badge("info", "restarted last")),
    ],
    [
      "Clients",
      (node) => (node.clients == null ? NONE : h("a", { href: href("clients", { node: node.name }) }, count(node.clients))),
      "number",
    ],
    ["Role", (node) => (node.leader ? "leader" : node.voter ? "voter" : "learner")],
    ["Address", (node) => node.address],
    ["Version", (node) => node.version ?? NONE],
    ["", (node) => node.state === "up" && drain(node), "actions"],
  ];
  return table(
    "Members",
    columns,
    items.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true })),
    (node) => node.id,
  );
}

function state(node) {
  if (node.state !== "up") return h("div.badges", badge("bad", "down"), node.since && muted(ago(node.since)));
  if (!node.reached) return badge("warn", "not reached");
  if (node.leaving) return badge("warn", "leaving");
  return node.draining ? badge("warn", "draining") : badge("ok", "up");
}

function askDrain({ name, draining }, members, critical) {
  const send = (undo) => request("POST", "drain", { body: { node: name, undo } });
  if (draining) {
    return confirm({
      title: `Undo the drain of ${name}?`,
      text: "The node accepts clients again. Clients that have moved stay where they are.",
      verb: "Undo drain",
      isHarmless: true,
      run: () => send(true).then(() => `${name} accepts clients again.`),
    });
  }
  const isLast = !members.some((node) => node.name !== name && node.state === "up" && !node.draining);
  return confirm({
    title: `Drain ${name}?`,
    text: [
      "The node disconnects its clients and refuses new ones. Clean sessions lose the messages that wait for them. ",
      "The node keeps running, and you can undo this. ",
      critical.includes(name) && h("strong", "Do not stop it: a group would lose its majority, and its clients could not connect. "),
      isLast && h("strong", "No other node accepts clients."),
    ],
    verb: "Drain",
    run: () => send(false).then(() => `${name} is draining.`),
  });
}

function findings({ items }) {
  const columns = [
    ["Check", ({ check }) => capital(words(check))],
    ["Node", ({ node }) => node],
    ["Result", ({ verdict }) => badge(...VERDICTS[verdict])],
    ["Finding", ({ finding, advice }) => [sentence(finding), advice && h("p.muted", sentence(advice))], "wide late"],
  ];
  const key = ({ node, check }, index) => [node, check, index];
  const passed = items.filter(({ verdict }) => verdict === "ok");
  const others = items.filter(({ verdict }) => verdict !== "ok");
  return [
    others.length ? table("Findings", columns, others, key) : note("ok", "All checks have passed."),
    h("details", h("summary", `${plural(passed.length, "check")} passed`), table("Passed checks", columns, passed, key)),
  ];
}

function groupTable({ items }) {
  const columns = [
    ["Group", ({ id }) => id],
    ["Leader", ({ leader }) => leader ?? badge("bad", "none")],
    ["Replicas", ({ replicas }) => h("div.badges", replicas.map(tag))],
    ["Lag (entries)", ({ lag }) => count(lag), "number"],
    ["Sessions", ({ sessions }) => count(sessions), "number"],
    ["Messages", ({ messages }) => count(messages), "number"],
    ["Size", (group) => bytes(group.bytes), "number"],
  ];
  return table("Session groups", columns, items, ({ id }) => id);
}
