// The last ten minutes of samples of each node, from GET /overview. After the first request it asks only for new samples.

const SPAN_MS = 600_000;
/** A node whose newest sample is more intervals behind than this does not hold the charts back. */
const LATE_INTERVALS = 2;

export class History {
  /** For each node, its samples by time. A node that stops answering keeps its samples. */
  #nodes = new Map();
  #answering = "";
  #intervalMs = 0;
  /** The newest time for which every node has reported. Sums over later times would be too low. */
  #completeMs = null;

  /** Adds the new samples, and returns the answer. */
  async load(get) {
    const isIncremental = this.#completeMs !== null;
    let answer = await get("overview", { since_ms: this.#completeMs });
    const answering = () => JSON.stringify(answer.nodes.map(({ node }) => node).sort());
    // A node that is back may have samples from the time in which it was cut off.
    if (isIncremental && answering() !== this.#answering) answer = await get("overview");
    this.#answering = answering();
    this.#intervalMs = answer.interval_ms;
    const newest = [];
    for (const { node, samples } of answer.nodes) {
      const known = this.#nodes.get(node) ?? new Map();
      for (const sample of samples) known.set(sample.at_ms, sample);
      this.#nodes.set(node, known);
      if (known.size) newest.push(Math.max(...known.keys()));
    }
    const timely = newest.filter((at) => at >= Math.max(...newest) - LATE_INTERVALS * this.#intervalMs);
    if (timely.length) this.#completeMs = Math.min(...timely);
    for (const [node, known] of this.#nodes) {
      for (const at of known.keys()) if (at < this.#completeMs - SPAN_MS) known.delete(at);
      if (known.size === 0) this.#nodes.delete(node);
    }
    return answer;
  }

  names() {
    return [...this.#nodes.keys()].sort();
  }

  /** Every interval from the oldest sample on. */
  times() {
    const first = Math.min(...[...this.#nodes.values()].map((known) => Math.min(...known.keys())));
    const length = Math.max(0, Math.floor((this.#completeMs - first) / this.#intervalMs) + 1);
    return Array.from({ length }, (_, index) => first + index * this.#intervalMs);
  }

  samples(nodes) {
    return nodes.flatMap((node) => [...(this.#nodes.get(node)?.values() ?? [])]);
  }

  /** For each time, `combine` of what `read` finds in the samples of these nodes. `null` where it finds nothing. */
  values(times, nodes, read, combine) {
    return times.map((at) => {
      const samples = nodes.map((node) => this.#nodes.get(node)?.get(at)).filter(Boolean);
      const found = samples.map(read).filter((value) => value != null);
      return found.length ? combine(found) : null;
    });
  }
}
