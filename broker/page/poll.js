// Keeps data from the API fresh. A source has one request at a time, and none while the tab is hidden.

import { request } from "./api.js";
import { redraw } from "./dom.js";

const EVERY_MS = 2000;
/** For a source that loads once. It still retries while the node does not answer. */
export const ONCE = Infinity;

/**
 * Calls `load(get)` now, and again `everyMs` after each result, until `signal` aborts. `get(path, query)` asks the API.
 * The source has the last `data`, and the `error` of the last attempt.
 */
export function poll(signal, load, everyMs = EVERY_MS) {
  let timer, running;
  let isDue = false;
  let isOutdated = false;
  const source = {
    data: undefined,
    error: null,
    isLoading: true,
    /** Loads at once. */
    refresh: run,
    /** Loads at once, because the question has changed. The old data stays only until the result arrives. */
    restart() {
      isOutdated = true;
      return run();
    },
  };

  function stop() {
    clearTimeout(timer);
    running?.abort();
  }

  async function run() {
    stop();
    isDue = document.hidden;
    if (isDue || signal.aborted) return;
    const own = (running = new AbortController()).signal;
    source.isLoading = true;
    let result;
    try {
      result = { data: await load((path, query) => request("GET", path, { query, signal: own })), error: null };
    } catch (error) {
      result = { data: isOutdated ? undefined : source.data, error };
    }
    if (own.aborted) return;
    Object.assign(source, result, { isLoading: false });
    isOutdated = false;
    const waitMs = source.error?.status === 0 ? EVERY_MS : everyMs;
    if (waitMs !== ONCE) timer = setTimeout(run, waitMs);
    redraw();
  }

  document.addEventListener("visibilitychange", () => isDue && run(), { signal });
  signal.addEventListener("abort", stop);
  // Let the caller finish its own setup first.
  queueMicrotask(run);
  return source;
}
