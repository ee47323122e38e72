// The parts that all views are made of.

import { connection, mayOperate, now } from "./api.js";
import { h, redraw } from "./dom.js";
import { NONE, capital, clock, count, date, duration, visible } from "./format.js";
import { icon } from "./icons.js";
import { Order } from "./order.js";
import { href } from "./route.js";

/** A node warns of a queue that has less time left. */
const SOON_S = 1800;

/** Text that a client chose: an id, a user name or a topic. It cannot change the direction of the text around it. */
export const name = (text, max) => (text == null ? NONE : h("bdi.name", visible(text, max)));
export const clientLink = (id) => h("a", { href: href("client", { id }) }, name(id));
export const sinkLink = (sink) => h("a", { href: href("sink", { name: sink }) }, name(sink));
export const muted = (...content) => h("span.muted", content);
export const unseen = (...content) => h("span.unseen", content);

const begun = (text) => (/^[a-z]+ /.test(text) ? capital(text) : text);

/** A quoted text, or a name between backticks. Clients may put backticks into their texts: in quotes or inside a word, they stay. */
const QUOTED_OR_CODE = /"(?:[^"\\]|\\.)*"|(?<![^\s(])`([^`]+)`(?![^\s.,:;)'])/g;

/** A sentence of the API. It has names and commands between backticks. */
export function sentence(given) {
  const [text, parts] = [begun(given), []];
  let end = 0;
  for (const { 0: all, 1: code, index } of text.matchAll(QUOTED_OR_CODE)) {
    if (code === undefined) continue;
    parts.push(visible(text.slice(end, index), Infinity), h("code", h("bdi", visible(code, 400))));
    end = index + all.length;
  }
  return [...parts, visible(text.slice(end), Infinity)];
}

/** `tone` is "ok", "warn", "bad" or "info", here and below. Each has its own icon, so colour is never the only signal. */
export const badge = (tone, text) => h("span.badge", { class: tone }, icon(tone), text);
export const tag = (text) => h("span.badge", text);
export const note = (tone, ...content) => h("div.note", { class: tone }, icon(tone), h("div", content));
export const empty = (title, ...hint) => h("div.empty", h("strong", title), hint.length > 0 && h("p", hint));

const time = (at, text) => h("time", { datetime: at, title: `${date(at)} ${clock(at)}` }, text);
export const ago = (at) => (at ? time(at, `${duration((now() - Date.parse(at)) / 1000)} ago`) : NONE);
export const ahead = (at) => time(at, `in ${duration((Date.parse(at) - now()) / 1000)}`);
export const moment = (at) => time(at, date(at) === date(now()) ? clock(at) : `${date(at)} ${clock(at)}`);

export function heading(title, lead, ...tools) {
  return h("div.heading", h("div", h("h1", { tabindex: -1 }, title), lead && h("p", lead)), h("div.tools", tools));
}

export const oldMark = () => connection.isLost && badge("warn", "old data");

/** A titled section. `id` lets an action move the focus to it. */
export function card({ title, id, hint, tools }, ...content) {
  return h(
    "section.card",
    { id, tabindex: id && -1, "aria-label": title },
    h("header", h("h2", title), hint && muted(hint), oldMark(), h("div.tools", tools)),
    content,
  );
}

/** Shows the data of a source with `describe`, or that it is loading, or its error. Names the nodes that did not answer. */
export function loaded(source, describe) {
  const { data, error } = source;
  const hasData = data !== undefined;
  // The banner already says that the node is gone.
  const isExplained = error?.status === 0 && connection.isLost && hasData;
  return [
    error && !isExplained && note("bad", sentence(`${error.message}.`), hasData && " What you see here is old."),
    data?.missing?.length > 0 && note("warn", sentence(`This is incomplete: ${[...new Set(data.missing)].join("; ")}.`)),
    hasData ? describe(data) : !error && h("div.empty", "Loading…"),
  ];
}

/**
 * A column is `[title, cell(item), class]`. The class "number" aligns right, and "wide" takes a whole line on a phone,
 * where each row becomes a block. There "late" comes last, without its title.
 * `key(item)` identifies a row across updates. A list with pages passes its own `order`, and a log passes `null`.
 */
export function table(label, columns, items, key, order = orderOf(label)) {
  const isSortable = order !== null && (items.length > 1 || order.column !== null);
  const head = ([title, , kind]) => {
    const way = order?.column === title ? (order.isDescending ? "descending" : "ascending") : null;
    const content = isSortable && title ? button(title, () => order.toggle(title), { class: "quiet" }) : title;
    return h("th", { scope: "col", class: kind, "aria-sort": way }, content || unseen("Actions"));
  };
  const cell = (item, [title, describe, kind]) => {
    const content = describe(item);
    return h("td", { class: content === NONE ? `${kind ?? ""} blank` : kind, "data-label": title || null }, content);
  };
  const row = (item, index) =>
    h(
      "tr",
      { key: JSON.stringify(key(item, index)) },
      columns.map((column) => cell(item, column)),
    );
  const rows = order?.arrange(items, columns) ?? items;
  return [
    order?.window?.isCut && note("info", `Only the first ${count(items.length)} rows of a longer list are sorted.`),
    h(
      "div.table",
      h(
        "table",
        { "aria-label": label, class: isSortable && "sortable" },
        h("thead", h("tr", columns.map(head))),
        h("tbody", rows.map(row)),
      ),
    ),
  ];
}

/** The orders of the tables without pages, by their labels. */
const orders = new Map();
const orderOf = (label) => orders.get(label) ?? orders.set(label, new Order(redraw)).get(label);

/** Pairs of `[term, value]`. Pairs that are `false` or missing are left out. */
export function facts(...pairs) {
  return h(
    "dl.facts",
    pairs.map((pair) => pair && h("div", h("dt", pair[0]), h("dd", pair[1] ?? NONE))),
  );
}

/** The time until a queue is full, from a field `full_in_s`. */
export function fullIn(seconds) {
  if (seconds == null) return NONE;
  return seconds === 0 ? badge("bad", "full") : badge(seconds < SOON_S ? "warn" : "info", duration(seconds));
}

/** A value with a bar that shows its share, from 0 to 1. */
export function bar(share, text) {
  const fill = h("rect", { width: `${Math.min(100, 100 * share || 0)}%`, height: "100%" });
  return h("span.bar", h("span", text), h("svg", { "aria-hidden": true }, fill));
}

export const button = (label, onclick, props = {}) => h("button", { type: "button", onclick, ...props }, label);

/** The props of a control that changes something, which a viewer may not do. */
export const forOperators = () => (mayOperate() ? {} : { disabled: true, title: "This needs a token with the role operator" });
export const action = (label, onclick, props) => button(label, onclick, { ...props, ...forOperators() });

/** Buttons of which one is pressed. An option is `[value, label]`. */
export function choice(label, options, chosen, choose) {
  const one = ([value, text]) => button(text, () => choose(value), { key: value, "aria-pressed": value === chosen });
  return h("div.choice", { role: "group", "aria-label": label }, options.map(one));
}

export const field = (label, control, kind) => h("label.field", { class: kind }, h("span", label), control);
export const input = (props) => h("input", { autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...props });
export const textarea = (props, text) => h("textarea", { autocapitalize: "off", spellcheck: "false", ...props }, text);
export const checkbox = (label, props) => h("label.check", h("input", { type: "checkbox", ...props }), label);

export function select(props, options, chosen) {
  return h(
    "select",
    props,
    options.map(([value, text]) => h("option", { key: value, value, selected: value === chosen }, text)),
  );
}

/** A form that passes its named values to `submit`. */
export function form(submit, ...content) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit(Object.fromEntries(new FormData(event.target)));
  };
  return h("form.fields", { onsubmit }, content);
}
