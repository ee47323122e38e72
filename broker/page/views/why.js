// "Why?": the way of a message to one client, in five steps.

import { h, redraw } from "../dom.js";
import { capital } from "../format.js";
import { poll } from "../poll.js";
import { href, remember } from "../route.js";
import { badge, card, field, form, heading, input, loaded, name, note, sentence } from "../widgets.js";

const VERDICTS = { ok: ["ok", "passes"], warn: ["warn", "caution"], stop: ["bad", "stops"] };
const QUESTIONS = {
  rule: "Do the access rules let it read the topic?",
  subscription: "Does one of its filters match?",
  node: "Is it connected, and does its node get the message?",
  queue: "Is there room in its queue?",
  delivery: "Does it take and acknowledge its messages?",
};

export function why({ signal, params }) {
  const describe = whyCard(signal, params, { filters: () => [] });
  return () => [
    heading("Why no message?", "Name a client and a topic, and see where a message on its way would stop."),
    describe(),
  ];
}

/** Asks for the client too, unless `client` is given. `filters()` returns its subscriptions, which give topics to suggest. */
export function whyCard(signal, params, { client, filters }) {
  const id = () => client ?? params.client;
  const isAsked = () => id() && params.topic;
  const source = poll(signal, (get) => (isAsked() ? get("why", { client: id(), topic: params.topic }) : undefined));
  const ask = (values) => {
    remember(params, values);
    source.restart();
    redraw();
  };
  const suggestions = () => [...new Set(filters().slice(0, 20).map(exampleTopic))];
  const events = () =>
    !client && params.client && h("a", { href: href("client", { id: params.client, topic: params.topic }) }, "Open this client");

  return () =>
    card(
      {
        title: client ? "Why no message?" : "The way of a message",
        hint: client && "follow a topic to this client",
        tools: events(),
      },
      form(
        ask,
        !client && field("Client id", input({ name: "client", value: params.client, required: true }), "grow"),
        field(
          "Topic",
          input({ name: "topic", value: params.topic, required: true, list: "topics", placeholder: "plant/line-1/temperature" }),
          "grow",
        ),
        h(
          "datalist",
          { id: "topics" },
          suggestions().map((value) => h("option", { value })),
        ),
        h("button.primary", "Explain"),
      ),
      h("div", { role: "status" }, isAsked() && source.data && verdict(source.data)),
      isAsked()
        ? loaded(source, ({ steps }) => h("ol.steps", steps.map(step)))
        : !client && h("ol.steps", Object.entries(QUESTIONS).map(question)),
    );
}

const exampleTopic = (filter) => filter.replace(/^\$share\/[^/]+\//, "").replace(/[+#]/g, "x");

function verdict({ gets, client_id, topic, steps }) {
  const tone = !gets ? "bad" : steps.some((one) => one.verdict !== "ok") ? "warn" : "ok";
  const stop = steps.find((one) => one.verdict === "stop");
  return note(
    tone,
    h("strong", name(client_id), gets ? " gets " : " does not get ", name(topic), "."),
    stop ? ` The message stops at the step “${capital(stop.stage)}”.` : tone === "warn" && " But see the steps with a caution.",
  );
}

function step({ stage, verdict, findings }) {
  const [tone, label] = VERDICTS[verdict];
  return h(
    "li",
    { class: tone },
    h("strong", capital(stage)),
    badge(tone, label),
    h(
      "div",
      findings.map((text) => h("p", sentence(text.replace(/\.?$/, ".")))),
    ),
  );
}

const question = ([stage, text]) => h("li", h("strong", capital(stage)), h("p.muted", text));
