// Who would get a message to a topic.

import { h, redraw } from "../dom.js";
import { NONE } from "../format.js";
import { paged } from "../pager.js";
import { href, remember } from "../route.js";
import { badge, card, clientLink, empty, field, form, heading, input, loaded, name, sinkLink, table } from "../widgets.js";

export function receivers({ signal, params }) {
  const load = (get, page) => (params.topic ? get("receivers", { topic: params.topic, ...page }) : undefined);
  const source = paged(signal, load, { everyMs: 5000 });
  const ask = ({ topic }) => {
    remember(params, { topic });
    source.rewind();
    redraw();
  };
  const columns = [
    ["Client or sink", ({ client_id, sink }) => (sink ? sinkLink(sink) : clientLink(client_id)), "wide"],
    ["Filter", ({ filter }) => name(filter), "wide"],
    ["QoS", ({ qos }) => qos],
    ["Node", ({ node }) => node ?? NONE],
    ["Outcome", outcome],
    ["", ({ client_id }) => h("a", { href: href("why", { client: client_id, topic: params.topic }) }, "Why?"), "actions"],
  ];
  const list = ({ items }) =>
    items.length
      ? table("Receivers", columns, items, (one) => [one.client_id, one.filter], source.order)
      : empty("Nobody", "No subscription or sink matches this topic.");
  return () => [
    heading("Who gets it?", "Every subscription and sink that matches a topic, offline clients included. Nothing is published."),
    form(
      ask,
      field(
        "Topic",
        input({ name: "topic", value: params.topic, required: true, placeholder: "plant/line-1/temperature" }),
        "grow",
      ),
      h("button.primary", "Find"),
    ),
    params.topic && card({ title: "Receivers", tools: source.controls() }, loaded(source, list)),
  ];
}

function outcome({ allowed, connected, shared, sink }) {
  if (sink) return connected ? badge("info", "queued for the sink") : badge("warn", "paused sink");
  if (allowed === false) return badge("bad", "denied by a rule");
  if (!connected) return badge("warn", "offline");
  return shared ? badge("info", "one of its group") : badge("ok", "gets it");
}
