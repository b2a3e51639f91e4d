// Line charts of the recent load.

import { h } from "./dom.js";
import { duration, rate, throughput } from "./format.js";

/** @import { Load, Sample } from "./api.ts" */

/** @param {Load} load */
export const charts = (load) => [
  chart(load, "Throughput", throughput, (peak) => 2 ** Math.ceil(Math.log2(Math.max(peak, 1024))), {
    write: "write_bytes_per_second",
    read: "read_bytes_per_second",
  }),
  chart(load, "Latency", duration, (peak) => roundUp(Math.max(peak, 0.001)), {
    mean: "latency_mean_seconds",
    slowest: "latency_max_seconds",
  }),
  chart(load, "Operations", rate, (peak) => roundUp(Math.max(peak, 10)), { "all mounts": "ops_per_second" }),
];

/** @param {number} value */
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return Math.ceil(value / unit) * unit;
}

/**
 * @param {Load} load
 * @param {string} title
 * @param {(value: number) => string} format
 * @param {(peak: number) => number} axisTop
 * @param {Record<string, keyof Sample>} series By label.
 */
function chart({ history, total, step_seconds }, title, format, axisTop, series) {
  const lines = Object.values(series).map((key) => history.map((sample) => sample[key]));
  const peak = Math.max(0, ...lines.flat().map((value) => value ?? 0));
  const top = axisTop(peak);
  const span = duration(history.length * step_seconds);
  const legend = Object.entries(series).map(([label, key], index) =>
    h("div", [h(`dt.note.series-${index}`, label), h("dd", total[key] === null ? "idle" : format(total[key]))]),
  );
  const paths = lines.map((values, index) => h(`path.series-${index}`, [], { d: outline(values, top) }));
  return h("div.card.chart", [
    h("h3", title),
    h("dl", legend),
    h("div.note.spread", format(top)),
    h("svg", [h("path.grid", [], { d: "M0 0H100M0 50H100M0 100H100" }), ...paths.reverse()], {
      viewBox: "0 0 100 100",
      preserveAspectRatio: "none",
      role: "img",
      "aria-label": `${title} over the last ${span}, with a peak of ${format(peak)}`,
    }),
    h("div.note.spread", [h("span", `${span} ago`), h("span", "now")]),
  ]);
}

/**
 * An SVG path with gaps for missing values. A value between two gaps is a dot.
 * @param {(number | null)[]} values
 * @param {number} top
 */
function outline(values, top) {
  const segments = values.map((value, index) => {
    if (value === null) return "";
    const point = `${(100 * index) / Math.max(values.length - 1, 1)} ${100 - (100 * value) / top}`;
    return values[index - 1] == null ? `M${point}h0` : `L${point}`;
  });
  return segments.join("");
}
