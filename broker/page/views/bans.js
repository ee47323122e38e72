// The bans of the cluster.

import { request } from "../api.js";
import { confirm } from "../dialog.js";
import { focus } from "../dom.js";
import { NONE, visible } from "../format.js";
import { paged } from "../pager.js";
import {
  action,
  ago,
  ahead,
  card,
  clientLink,
  empty,
  field,
  heading,
  input,
  loaded,
  name,
  select,
  table,
  unseen,
} from "../widgets.js";

const KINDS = { client: "Client id", user: "User", address: "Address" };
const DURATIONS = [
  ["3600", "1 hour"],
  ["86400", "1 day"],
  ["604800", "1 week"],
  ["", "Until it is removed"],
];

export function bans({ signal }) {
  const source = paged(signal, (get, page) => get("bans", page), { everyMs: 4000 });

  async function remove({ kind, value }) {
    const isRemoved = await confirm({
      title: "Remove this ban?",
      text: [name(value), " can connect again."],
      verb: "Remove ban",
      isHarmless: true,
      run: () => request("DELETE", "bans", { query: { kind, value } }).then(() => "The ban is removed."),
    });
    if (isRemoved) focus("#bans");
    source.refresh();
  }

  const columns = [
    ["Banned", ({ kind, value }) => (kind === "client" ? clientLink(value) : name(value)), "wide"],
    ["Kind", ({ kind }) => KINDS[kind]],
    ["Reason", ({ reason }) => reason ?? NONE, "text"],
    ["Created", ({ created_at }) => ago(created_at)],
    ["Ends", ({ until }) => (until ? ahead(until) : "never")],
    ["", (ban) => action(["Remove", unseen(` the ban of ${visible(ban.value)}`)], () => remove(ban)), "actions"],
  ];

  return () => [
    heading(
      "Bans",
      "A banned client id, user or address cannot connect to any node.",
      action("Add a ban", () => askBan().then(source.refresh)),
    ),
    card(
      { title: "Active bans", id: "bans", tools: source.controls() },
      loaded(source, ({ items }) =>
        items.length ? table("Bans", columns, items, ({ kind, value }) => [kind, value], source.order) : empty("Nobody is banned"),
      ),
    ),
  ];
}

/** `choices` maps kinds to the values of one client. Without it, the user types the value. */
export function askBan(choices) {
  const kinds = choices
    ? Object.entries(choices).map(([kind, value]) => [kind, `${KINDS[kind]}: ${visible(value, 40)}`])
    : Object.entries(KINDS);
  return confirm({
    title: choices ? "Ban this client?" : "Add a ban",
    text: "Every client that matches is disconnected, and all nodes refuse it until the ban ends. Clean sessions lose their queues.",
    fields: [
      field("Ban by", select({ name: "kind" }, kinds), "full"),
      !choices && field("Client id, user, address or network", input({ name: "value", required: true }), "full"),
      field("Duration", select({ name: "seconds" }, DURATIONS)),
      field("Reason (optional)", input({ name: "reason" }), "grow"),
    ],
    verb: "Ban",
    async run({ kind, value, seconds, reason }) {
      const body = {
        kind,
        value: choices?.[kind] ?? value,
        reason: reason || undefined,
        duration_s: Number(seconds) || undefined,
      };
      await request("POST", "bans", { body });
      return "The ban is active.";
    },
  });
}
