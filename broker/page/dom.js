// Describes elements with `h`, and updates the document in place with `render`. Strings only ever become text nodes and
// attribute values, never markup. An update leaves focus, selection and typed text alone.

import { visibleLines } from "./format.js";

const SVG_TAGS = new Set(["svg", "path", "rect"]);

class Description {
  constructor(selector, props, children) {
    Object.assign(this, { selector, props, children });
  }
}

/**
 * Describes an element: `h("a.button", { href }, "Open")`. The props are optional. They are attributes, `on...` handlers,
 * and a `key` that identifies the element in a list. Children are descriptions, strings, DOM nodes, or arrays of them.
 * `false`, `null` and `undefined` stand for nothing.
 */
export function h(selector, ...rest) {
  const props = rest[0]?.constructor === Object ? rest.shift() : {};
  return new Description(selector, props, rest);
}

/** The key and the props with which each node was last rendered. */
const rendered = new WeakMap();

/** Makes the children of `parent` match `content`. */
export function render(parent, content) {
  const old = new Map([...parent.childNodes].map((node) => [rendered.get(node)?.key ?? node, node]));
  const nodes = [];
  for (const [key, child] of keyed(content, "")) {
    nodes.push(child instanceof Node ? child : update(old.get(key), key, child));
    old.delete(key);
  }
  const wanted = new Set(nodes);
  for (const node of [...parent.childNodes].filter((node) => !wanted.has(node))) {
    // A row stays while the user is on it.
    if ((node.nodeName === "TR" || node.role === "treeitem") && isInUse(node)) node.classList.add("gone");
    else node.remove();
  }
  let at = parent.firstChild;
  for (const node of nodes) {
    while (at && !wanted.has(at)) at = at.nextSibling;
    if (node === at) at = at.nextSibling;
    // Moving a node would take its focus or selection away, so the others move around it.
    else if (node.parentNode !== parent || !isInUse(node)) parent.insertBefore(node, at);
    else if (at && at.compareDocumentPosition(node) & Node.DOCUMENT_POSITION_FOLLOWING) at = node.nextSibling;
  }
}

/** Yields each child with its key. Without a `key` prop, the position counts, including that of absent siblings. */
function* keyed(content, path) {
  for (const [index, child] of (Array.isArray(content) ? content : [content]).entries()) {
    if (Array.isArray(child)) yield* keyed(child, `${path}${index}/`);
    else if (child instanceof Description) yield [`${path}${child.selector}:${child.props.key ?? index}`, child];
    else if (child instanceof Node) yield [child, child];
    else if (child || child === 0) yield [`${path}${index}`, String(child)];
  }
}

function update(existing, key, child) {
  if (typeof child === "string") {
    const node = existing ?? document.createTextNode("");
    const text = visibleLines(child);
    if (node.data !== text && !isSelected(node)) node.data = text;
    rendered.set(node, { key });
    return node;
  }
  const [tag, ...classes] = child.selector.split(".");
  const node = existing ?? create(tag);
  const { key: _, ...props } = child.props;
  props.class = [...classes, props.class].filter(Boolean).join(" ") || null;
  for (const name of Object.keys({ ...rendered.get(node)?.props, ...props })) assign(node, name, props[name]);
  rendered.set(node, { key, props });
  render(node, child.children);
  return node;
}

function create(tag) {
  return SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
}

function assign(node, name, value) {
  if (name.startsWith("on")) node[name] = value ?? null;
  else if (value == null || (value === false && !name.startsWith("aria-"))) node.removeAttribute(name);
  else {
    const text = value === true && !name.startsWith("aria-") ? "" : String(value);
    if (node.getAttribute(name) !== text) node.setAttribute(name, text);
  }
}

function isSelected(node) {
  const selection = getSelection();
  return selection.type === "Range" && node.isConnected && selection.getRangeAt(0).intersectsNode(node);
}

function isInUse(node) {
  return node.contains(document.activeElement) || isSelected(node);
}

let draw = () => {};
let isScheduled = false;

/** Makes `root` show what `describe` returns, now and after each `redraw`. */
export function mount(root, describe) {
  draw = () => render(root, describe());
  draw();
}

/** Updates the page soon. Call it after any change of state. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  queueMicrotask(() => {
    isScheduled = false;
    draw();
  });
}

/** Updates the page, and then moves the focus. Only for something that the user did. */
export function focus(selector, options) {
  draw();
  document.querySelector(selector)?.focus(options);
}
