// A line chart over time, drawn by uPlot. Its legend has the current values, and its label says in words what it shows.

import { h, redraw } from "./dom.js";
import { clock, duration } from "./format.js";
import { theme } from "./theme.js";
import { card } from "./widgets.js";

const HEIGHT = 132;
const SPAN_MIN_MS = 60_000;
/** The last observation of a sparse line counts as current for this many samples. */
const SPARSE_SAMPLES = 15;
const COLOURS = 6;
/** Lines differ in their dashes as well as in colour. */
const DASHES = [[], [6, 3], [2, 3], [9, 3, 2, 3], [12, 4]];
const BINARY_STEPS = Array.from({ length: 56 }, (_, power) => 2 ** power);
const WHOLE_STEPS = Array.from({ length: 12 }, (_, power) => [1, 2, 5].map((step) => step * 10 ** power)).flat();
const TIME_STEPS_MS = [30_000, 60_000, 120_000, 180_000, 300_000];
const STEPS = { bytes: BINARY_STEPS, whole: WHOLE_STEPS };

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
const lineColour = (index) => `line-${index % COLOURS}`;
const dash = (index) => DASHES[index % DASHES.length];

export class Chart {
  #spec;
  #element = Object.assign(document.createElement("div"), { className: "plot", role: "img" });
  #plot = null;
  /** What `#plot` was made for. uPlot fixes series and colours at its creation. */
  #shape = "";
  #times = [];
  #lines = [];
  /** The index of the time under the pointer. */
  #pointed = null;

  /**
   * `format` writes a value. `steps` is "bytes" or "whole" if the axis must not show other fractions.
   * `isSparse` means that a gap is only an interval without an observation.
   */
  constructor(signal, spec) {
    this.#spec = spec;
    const observer = new ResizeObserver(() => this.#draw());
    observer.observe(this.#element);
    document.fonts.ready.then(() => this.#plot?.redraw(false, true));
    signal.addEventListener("abort", () => {
      observer.disconnect();
      this.#plot?.destroy();
      this.#plot = null;
    });
  }

  /** A line is `{ label, values }`, with one value or `null` for each time. */
  update(times, lines) {
    this.#times = times;
    this.#lines = lines;
    this.#element.ariaLabel = this.#summary();
    this.#draw();
  }

  describe() {
    const { title, hint, format } = this.#spec;
    if (this.#plot && this.#shape !== this.#wantedShape()) this.#draw();
    const at = this.#pointed;
    const entry = ({ label, values }, index) => {
      const stroke = h("path", { d: "M0 2h18", "stroke-dasharray": dash(index).join(" ") || null });
      const sample = h("svg", { class: lineColour(index), viewBox: "0 0 18 4", "aria-hidden": true }, stroke);
      return h("div", { key: label }, h("dt", sample, label), h("dd", format(at === null ? this.#latest(values) : values[at])));
    };
    return card(
      { title, hint: at === null ? hint : `at ${clock(this.#times[at])}` },
      h("dl.legend", this.#lines.map(entry)),
      this.#element,
    );
  }

  #latest(values) {
    return values.slice(this.#spec.isSparse ? -SPARSE_SAMPLES : -1).findLast((value) => value != null);
  }

  #summary() {
    const { title, format } = this.#spec;
    const lines = this.#lines.map(({ label, values }) => {
      const known = values.filter((value) => value != null);
      if (known.length === 0) return `${label}: no data.`;
      return `${label}: now ${format(this.#latest(values))}, lowest ${format(Math.min(...known))}, highest ${format(Math.max(...known))}.`;
    });
    return [`${title} in the last ${duration((this.#times.at(-1) - this.#times[0]) / 1000 || 0)}.`, ...lines].join(" ");
  }

  #wantedShape() {
    return JSON.stringify([theme(), this.#lines.map(({ label }) => label)]);
  }

  #draw() {
    const width = this.#element.clientWidth;
    if (width === 0 || this.#times.length === 0) return;
    const data = [this.#times, ...this.#lines.map(({ values }) => values)];
    if (this.#shape !== this.#wantedShape()) {
      this.#plot?.destroy();
      this.#shape = this.#wantedShape();
      this.#plot = new uPlot(this.#options(width), data, this.#element);
      return;
    }
    if (width !== this.#plot.width) this.#plot.setSize({ width, height: HEIGHT });
    this.#plot.setData(data);
  }

  #options(width) {
    const { format, steps, isSparse } = this.#spec;
    const axis = { stroke: colour("muted"), font: "11px Inter, system-ui, sans-serif", ticks: { show: false } };
    const line = (_, index) => ({
      stroke: colour(lineColour(index)),
      fill: index === 0 ? `${colour(lineColour(index))}14` : undefined,
      dash: dash(index).map((length) => length * devicePixelRatio),
      width: 1.6,
      spanGaps: isSparse,
      // A value between two gaps has no line, so it needs a point.
      points: { show: false, size: 4, fill: colour(lineColour(index)), filter: (plot, series) => lonely(plot.data[series]) },
    });
    const point = (plot) => {
      this.#pointed = plot.cursor.idx ?? null;
      redraw();
    };
    return {
      width,
      height: HEIGHT,
      ms: 1,
      padding: [8, 16, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "overview" } },
      hooks: { setLegend: [point] },
      scales: {
        x: { range: () => [Math.min(this.#times[0], this.#times.at(-1) - SPAN_MIN_MS), this.#times.at(-1)] },
        y: { range: (_, __, max) => [0, max > 0 ? max * 1.15 : 1] },
      },
      axes: [
        { ...axis, size: 24, space: 56, incrs: TIME_STEPS_MS, grid: { show: false }, values: (_, ticks) => timeLabels(ticks) },
        {
          ...axis,
          size: 62,
          space: 26,
          incrs: STEPS[steps],
          grid: { stroke: colour("border"), width: 1 },
          values: (_, ticks) => ticks.map(format),
        },
      ],
      series: [{}, ...this.#lines.map(line)],
    };
  }
}

function lonely(values) {
  const found = [...values.keys()].filter((at) => values[at] != null && values[at - 1] == null && values[at + 1] == null);
  return found.length ? found : null;
}

function timeLabels(ticks) {
  const areMinutes = ticks.every((tick) => tick % 60_000 === 0);
  return ticks.map((tick) => clock(tick).slice(0, areMinutes ? 5 : 8));
}
