// The tree of retained topics. It loads only the levels that are open, and has the keys of the ARIA tree pattern.

import { focus, h, redraw } from "./dom.js";
import { count } from "./format.js";
import { icon } from "./icons.js";
import { poll } from "./poll.js";
import { empty, loaded, muted, name, unseen } from "./widgets.js";

const EVERY_MS = 5000;
const PAGE = 100;
const LIMIT_MAX = 1000;
/** Deeper levels are not indented further. */
const DEPTH_MAX = 8;

export class Tree {
  /** For each open topic, how many of its children to show. `null` is the root. */
  #open = new Map([[null, PAGE]]);
  #source;
  #choose;
  /** The key of the row that the Tab key reaches. */
  #current;

  /** Opens the way to the topic `chosen`, if there is one. Calls `choose` with each topic that the user selects. */
  constructor(signal, chosen, choose) {
    const levels = chosen?.split("/") ?? [];
    for (let depth = 1; depth < levels.length; depth += 1) this.#open.set(levels.slice(0, depth).join("/"), PAGE);
    this.#current = chosen;
    this.#choose = choose;
    this.#source = poll(signal, (get) => this.#load(get, null), EVERY_MS);
  }

  refresh() {
    return this.#source.refresh();
  }

  async #load(get, parent) {
    const wanted = this.#open.get(parent);
    const branch = { items: [], next: undefined };
    while (branch.next !== null && branch.items.length < wanted) {
      const limit = Math.min(wanted - branch.items.length, LIMIT_MAX);
      const page = await get("retained/levels", { parent, limit, cursor: branch.next });
      branch.items.push(...page.items);
      branch.next = page.next;
    }
    for (const item of branch.items) {
      if (item.has_children && this.#open.has(item.topic)) item.branch = await this.#load(get, item.topic);
    }
    return branch;
  }

  /** The visible rows, from top to bottom. A branch that has more children ends with a row that loads them. */
  #rows(branch = this.#source.data, parent = null, depth = 1) {
    const size = branch.next === null ? branch.items.length : -1;
    const rows = branch.items.flatMap((item, index) => {
      const isOpen = item.has_children && this.#open.has(item.topic);
      const row = { key: item.topic, item, parent, depth, isOpen, position: index + 1, size };
      return [row, ...(isOpen && item.branch ? this.#rows(item.branch, item.topic, depth + 1) : [])];
    });
    // No topic contains `#`, so this key is free.
    if (branch.next !== null) rows.push({ key: `#${parent}`, parent, depth, position: branch.items.length + 1, size });
    return rows;
  }

  describe(chosen) {
    return loaded(this.#source, () => {
      const rows = this.#rows();
      if (rows.length === 0)
        return empty("No retained messages", "A message that is published with the retain flag appears here.");
      const current = rows.find(({ key }) => key === this.#current) ?? rows[0];
      const described = rows.map((row) => this.#describeRow(row, row === current, row.key === chosen));
      return h("div.tree", { role: "tree", "aria-label": "Retained topics" }, described);
    });
  }

  #describeRow(row, isCurrent, isChosen) {
    const { item } = row;
    const props = {
      key: row.key,
      role: "treeitem",
      class: `depth-${Math.min(row.depth, DEPTH_MAX)}`,
      tabindex: isCurrent ? 0 : -1,
      "aria-level": row.depth,
      "aria-posinset": row.position,
      "aria-setsize": row.size,
      "aria-expanded": item?.has_children ? row.isOpen : null,
      "aria-selected": isChosen,
      onclick: () => this.#activate(row),
      onkeydown: (event) => this.#press(event, row),
    };
    if (!item) return h("div.more", props, "Show more");
    return h(
      "div",
      props,
      icon(item.has_children ? "chevron" : "message"),
      item.level === "" ? muted("(empty level)") : name(item.level, 60),
      item.has_children && h("span.count", count(item.messages), item.messages_capped && "+", unseen(" messages")),
    );
  }

  #activate(row) {
    if (!row.item) {
      // This row may vanish, so the focus goes to the row before it.
      const rows = this.#rows();
      this.#moveTo(rows[rows.findIndex(({ key }) => key === row.key) - 1]);
      this.#open.set(row.parent, this.#open.get(row.parent) + PAGE);
      this.refresh();
      return;
    }
    this.#current = row.key;
    if (row.item.has_children) this.#toggle(row);
    this.#choose(row.item.topic);
  }

  #toggle({ key, isOpen }) {
    if (isOpen) this.#open.delete(key);
    else {
      this.#open.set(key, PAGE);
      this.refresh();
    }
    redraw();
  }

  #moveTo(row) {
    if (!row) return;
    this.#current = row.key;
    focus('.tree [tabindex="0"]');
  }

  #press(event, row) {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    const rows = this.#rows();
    const at = rows.findIndex(({ key }) => key === row.key);
    const keys = {
      ArrowDown: () => this.#moveTo(rows[at + 1]),
      ArrowUp: () => this.#moveTo(rows[at - 1]),
      Home: () => this.#moveTo(rows[0]),
      End: () => this.#moveTo(rows.at(-1)),
      ArrowRight: () => {
        if (row.item?.has_children && !row.isOpen) this.#toggle(row);
        else if (rows[at + 1]?.parent === row.key) this.#moveTo(rows[at + 1]);
      },
      ArrowLeft: () => (row.isOpen ? this.#toggle(row) : this.#moveTo(rows.find(({ key }) => key === row.parent))),
      Enter: () => this.#activate(row),
      " ": () => this.#activate(row),
    };
    const beginsWithKey = ({ item }) => item?.level.toLowerCase().startsWith(event.key.toLowerCase());
    const typeAhead = () => this.#moveTo([...rows.slice(at + 1), ...rows].find(beginsWithKey));
    const handle = keys[event.key] ?? (event.key.length === 1 && typeAhead);
    if (!handle) return;
    event.preventDefault();
    handle();
  }
}
