// The dialogs that change a sink.

import { request } from "../api.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { plural, visibleLines } from "../format.js";
import { change, create, edit, fromJson, pathOf, toJson } from "../objects.js";
import { checkbox, field, input, select, textarea } from "../widgets.js";

/**
 * @typedef {import("./sinks.js").Sink} Sink
 * @typedef {Record<string, string>} Values
 */

/**
 * The fields of each target that have an input of their own, as `[field, label, hint]`. A hint is an example, or a list of choices.
 * The empty choice leaves the field out.
 */
const TARGETS = {
  http: {
    label: "HTTP service",
    fields: [
      ["url", "URL", "https://ingest.example/messages"],
      ["headers_file", "File with headers (optional)"],
      ["format", "Each request has", [["", "The default"], ["json", "An array of records"], ["lines", "A record on each line"], ["object", "One record"], ["payload", "One payload"]]],
      ["template", "Template of a record (optional)", '{"text": {{ topic }}}'],
    ],
  },
  postgres: {
    label: "PostgreSQL",
    fields: [
      ["url", "URL", "postgres://flotte@db.example/fleet"],
      ["table", "Table", "messages"],
      ["password_file", "File with the password (optional)"],
    ],
  },
  kafka: {
    label: "Kafka",
    fields: [
      ["brokers", "Brokers, separated by commas", "kafka.example:9092"],
      ["topic", "Kafka topic", "messages"],
    ],
  },
  publish: {
    label: "Another topic",
    fields: [
      ["topic", "Template of the topic", "alarms/{{ clientid }}"],
      ["payload", "Template of the payload (optional)", "{{ json.t }}"],
      ["format", "It writes", [["text", "Text"], ["json", "JSON"]]],
      ["each", "One message for each item of (optional)", "json | items"],
      ["retain", "Retain", [["false", "No"], ["true", "Yes"], ["same", "Like the original"]]],
    ],
  },
};
/** These may have several lines, and are stored as they are typed. */
const TEMPLATES = ["template", "payload"];
const OVERFLOWS = [
  ["drop-old", "Drop the oldest message"],
  ["drop-new", "Drop the new message"],
  ["refuse", "Refuse the new message"],
];
/** These fields of a sink have inputs of their own, or are no settings. */
const NOT_MORE = ["name", "topics", "when", "qos0", "overflow", "paused", "state", "error", "queue", "delivered", "dead"];
const MORE = "More settings, as JSON";
const FILES = "Files lie in the folder for the secrets of sinks, at each node.";

/** @type {(object: object, names: string[]) => object} */
const without = (object, names) => Object.fromEntries(Object.entries(object).filter(([name]) => !names.includes(name)));

/**
 * The inputs for a sink, which follow the choice of the target.
 * @param {Partial<Sink>} sink
 * @returns {(redraw: () => void) => unknown}
 */
function inputs(sink) {
  let kind = Object.keys(TARGETS).find((one) => sink[one]) ?? "http";
  const more = without(sink, NOT_MORE);
  if (more[kind]) more[kind] = without(more[kind], TARGETS[kind].fields.map(([name]) => name));
  const kinds = Object.entries(TARGETS).map(([value, { label }]) => [value, label]);
  /** @param {[string, string, (string | string[][])?]} spec */
  function targetField([name, label, hint]) {
    const [props, value] = [{ key: kind, name }, [sink[kind]?.[name] ?? []].flat().join(", ")];
    if (Array.isArray(hint)) return field(label, select(props, hint, value), "full");
    if (TEMPLATES.includes(name)) return field(label, textarea({ ...props, placeholder: hint, rows: 2, class: "code" }, value), "full");
    return field(label, input({ ...props, placeholder: hint, value }), "full");
  }
  return (redraw) => {
    /** @param {{target: HTMLSelectElement}} event */
    const onchange = ({ target }) => {
      kind = target.value;
      redraw();
    };
    return [
      !sink.name && field("Name", input({ name: "sink", required: true }), "full"),
      field("Topic filters, one on each line", textarea({ name: "filters", rows: 2, required: true }, sink.topics?.join("\n")), "full"),
      field("Condition (optional)", textarea({ name: "when", rows: 1, class: "code", placeholder: "json.t > 80" }, sink.when), "full"),
      field("Target", select({ name: "kind", onchange }, kinds, kind), "full"),
      TARGETS[kind].fields.map(targetField),
      field("When the queue is full", select({ name: "overflow" }, OVERFLOWS, sink.overflow), "full"),
      checkbox("Also take QoS 0", { name: "qos0", checked: sink.qos0 }),
      h("details.full", h("summary", "More"), field(MORE, textarea({ name: "more", rows: 8, class: "code" }, toJson(more)))),
    ];
  };
}

/**
 * @param {Values} values
 * @param {string[]} [known] The filters before. The page shows some characters in another notation.
 * @returns {object}
 */
function settingsOf(values, known = []) {
  const more = fromJson(MORE, values.more, {});
  const given = TARGETS[values.kind].fields.map(([name]) => name).filter((name) => values[name].trim());
  /** @param {string} name */
  const entry = (name) => [name, TEMPLATES.includes(name) ? values[name] : values[name].trim()];
  const target = { ...more[values.kind], ...Object.fromEntries(given.map(entry)) };
  if (target.retain && target.retain !== "same") target.retain = target.retain === "true";
  if (typeof target.brokers === "string") target.brokers = target.brokers.split(/[\s,]+/).filter(Boolean);
  const lines = values.filters.split(/\r?\n/).filter((line) => line.trim());
  const topics = lines.map((line) => known.find((filter) => visibleLines(filter) === line) ?? line.trim());
  const when = values.when.trim() || undefined;
  return { ...without(more, Object.keys(TARGETS)), topics, when, qos0: "qos0" in values, overflow: values.overflow, [values.kind]: target };
}

/**
 * A field that a request omits would keep its value.
 * @param {Values} values
 * @param {Sink} sink
 * @returns {object}
 */
function changeOf(values, sink) {
  const settings = { queue_max_messages: null, ...settingsOf(values, sink.topics) };
  if (sink.when) settings.when ??= null;
  const missing = Object.keys(without(sink, [...NOT_MORE, ...Object.keys(TARGETS)])).find((name) => !(name in settings));
  if (missing) throw new Error(`${MORE}: \`${missing}\` needs a value.`);
  return settings;
}

/**
 * @param {Sink} sink
 * @param {{queue_max_messages: number | null, queue_max_bytes: number, overflow: string}} settings
 * @returns {Promise<string[]>}
 */
async function limitCosts(sink, settings) {
  const { queue, dead } = await request("GET", pathOf("sink", sink.name));
  /** @param {string} limit */
  const isLower = (limit) => (settings[limit] ?? Infinity) < (sink[limit] ?? Infinity);
  /** @type {(limit: string, used: number) => boolean} */
  const cuts = (limit, used) => isLower(limit) && settings[limit] < used;
  const dropsSooner = ![sink.overflow, "refuse"].includes(settings.overflow) && queue.messages > 0;
  return [
    (dropsSooner || cuts("queue_max_messages", queue.messages) || cuts("queue_max_bytes", queue.bytes)) &&
      `the sink holds ${plural(queue.messages, "message")}: with these settings, a full lane drops messages`,
    dead > 0 && isLower("queue_max_bytes") && `the lower limit also counts for ${plural(dead, "dead letter")}`,
  ].filter(Boolean);
}

/**
 * @param {(sink: Sink) => void} done
 * @returns {Promise<boolean>}
 */
export function askNew(done) {
  return confirm({
    title: "Add a sink",
    text: FILES,
    fields: inputs({}),
    verb: "Add sink",
    isHarmless: true,
    /** @param {Values} values */
    async run(values) {
      done(await create("sink", { ...settingsOf(values), name: values.sink }));
      return "The sink is added.";
    },
  });
}

/**
 * @param {Sink} listed
 * @returns {Promise<boolean>}
 */
export function askChange(listed) {
  return edit("sink", listed.name, (sink, save) =>
    confirm({
      title: `Edit the sink ${sink.name}`,
      text: `Messages that wait go to the new target. ${FILES}`,
      fields: inputs(sink),
      verb: "Save",
      isHarmless: true,
      /** @param {Values} values */
      costs: (values) => limitCosts(sink, changeOf(values, sink)),
      /** @param {Values} values */
      run: (values) => save(changeOf(values, sink)).then(() => "The sink is changed."),
    }),
  );
}

/**
 * @param {Sink} sink
 * @returns {Promise<boolean>}
 */
export function askRemove(sink) {
  const path = pathOf("sink", sink.name);
  return confirm({
    title: `Remove the sink ${sink.name}?`,
    text: "Its queue and its dead letters are deleted.",
    verb: "Remove sink",
    async costs() {
      const { queue, dead, error } = await request("GET", path);
      return [
        queue.messages > 0 && `this deletes ${plural(queue.messages, "message")} that the sink has not delivered`,
        queue.messages === 0 && error && "the sink is down, so it may hold messages",
        dead > 0 && `this deletes ${plural(dead, "dead letter")}`,
      ].filter(Boolean);
    },
    run: () => request("DELETE", path).then(() => "The sink is removed."),
  });
}

/**
 * @param {Sink} sink
 * @returns {Promise<boolean>}
 */
export function askResend(sink) {
  return confirm({
    title: `Send ${plural(sink.dead, "dead letter")} again?`,
    text: "Each one that the target refuses again stays a dead letter.",
    verb: "Resend",
    isHarmless: true,
    async run() {
      const { paused } = await request("POST", `${pathOf("sink", sink.name)}/dead`);
      return paused ? "They will be sent when the sink is resumed." : "They will be sent again.";
    },
  });
}

/**
 * @param {Sink} sink
 * @returns {Promise<boolean>}
 */
export function askDrop(sink) {
  return confirm({
    title: `Drop ${plural(sink.dead, "dead letter")}?`,
    text: "All dead letters of the sink are deleted for good, also those that arrive until you confirm.",
    verb: "Drop",
    run: () => request("DELETE", `${pathOf("sink", sink.name)}/dead`).then(() => "The dead letters are dropped."),
  });
}

/**
 * @param {Sink} sink
 * @returns {string}
 */
export function verbOf(sink) {
  return sink.state === "paused" ? "Resume" : "Pause";
}

/**
 * @param {Sink} sink
 * @returns {Promise<boolean>}
 */
export function askToggle(sink) {
  const paused = sink.state !== "paused";
  return confirm({
    title: `${verbOf(sink)} the sink ${sink.name}?`,
    text: paused ? "Its messages wait in its queue until that is full." : "It sends its queue to the target.",
    verb: verbOf(sink),
    isHarmless: true,
    async run() {
      await change("sink", { name: sink.name, paused });
      return paused ? "The sink is paused." : "The sink is resumed.";
    },
  });
}
