// Walks through a list of the API page by page.

import { h } from "./dom.js";
import { poll } from "./poll.js";
import { button, muted } from "./widgets.js";

/** A source like that of `poll`, for `load(get, { limit, cursor })`. It adds `rewind()` and the `controls()` to turn pages. */
export function paged(signal, load, { limit = 50, everyMs } = {}) {
  const cursors = [];
  let isTurning = false;
  const source = poll(signal, (get) => load(get, { limit, cursor: cursors.at(-1) }), everyMs);

  async function turn(change) {
    if (isTurning) return;
    isTurning = true;
    change();
    await source.restart();
    isTurning = false;
  }

  // A button that is really disabled would lose the focus on the last page.
  const step = (label, isPossible, change) => button(label, () => isPossible && turn(change), { "aria-disabled": !isPossible });

  return Object.assign(source, {
    rewind() {
      cursors.length = 0;
      return source.restart();
    },
    controls() {
      const next = source.data?.next;
      if (next == null && cursors.length === 0) return null;
      return h(
        "div.pager",
        h("span", { role: "status" }, muted(`Page ${cursors.length + 1}`)),
        step("Previous", cursors.length > 0, () => cursors.pop()),
        step("Next", next != null, () => cursors.push(next)),
      );
    },
  });
}
