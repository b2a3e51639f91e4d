// Line charts of the recent load.

import { h } from "./dom.js";
import { duration, rate, throughput } from "./format.js";

/** @import { Load, Sample } from "./api.ts" */

/** @typedef {{ top: number, note: string, height: (value: number) => number }} Axis Heights range from 0 to 1. */

const LATENCY_FLOOR_SECONDS = 1e-4;

/** @param {Load} load */
export const charts = (load) => [
  chart(load, "Throughput", throughput, bytesAxis, { write: "write_bytes_per_second", read: "read_bytes_per_second" }),
  chart(load, "Latency", duration, latencyAxis, { mean: "latency_mean_seconds", slowest: "latency_max_seconds" }),
  chart(load, "Operations", rate, countAxis, { "all mounts": "ops_per_second" }),
];

/** @param {number} top @returns {Axis} */
const linearAxis = (top) => ({ top, note: "", height: (value) => value / top });

/** @param {number} peak */
const bytesAxis = (peak) => linearAxis(2 ** Math.ceil(Math.log2(Math.max(peak, 1024))));

/** @param {number} peak */
function countAxis(peak) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(peak, 10)));
  return linearAxis((Math.floor(peak / unit) + 1) * unit);
}

/** On a linear axis, one slow operation would flatten the mean. @param {number} peak @returns {Axis} */
function latencyAxis(peak) {
  const top = 10 ** Math.ceil(Math.log10(Math.max(peak, 0.01)));
  return {
    top,
    note: `log scale from ${duration(LATENCY_FLOOR_SECONDS)}`,
    height: (value) => Math.max(0, Math.log(value / LATENCY_FLOOR_SECONDS) / Math.log(top / LATENCY_FLOOR_SECONDS)),
  };
}

/**
 * @param {Load} load
 * @param {string} title
 * @param {(value: number) => string} format
 * @param {(peak: number) => Axis} axisFor
 * @param {Record<string, keyof Sample>} series By label.
 */
function chart({ history, step_seconds }, title, format, axisFor, series) {
  const lines = Object.values(series).map((key) => history.map((sample) => sample[key]));
  const peak = Math.max(0, ...lines.flat().map((value) => value ?? 0));
  const axis = axisFor(peak);
  const span = duration(history.length * step_seconds);
  const latest = history.at(-1);
  const legend = Object.entries(series).map(([label, key], index) =>
    h("div", [h(`dt.note.series-${index}`, label), h("dd", latest?.[key] == null ? "idle" : format(latest[key]))]),
  );
  const paths = lines.map((values, index) => h(`path.series-${index}`, [], { d: outline(values, axis) }));
  return h("div.card.chart", [
    h("h3", title),
    h("dl", legend),
    h("div.note.spread", [h("span", format(axis.top)), h("span", axis.note)]),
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
 * An SVG path with gaps for missing values. A value between two gaps is a dash.
 * @param {(number | null)[]} values
 * @param {Axis} axis
 */
function outline(values, axis) {
  const segments = values.map((value, index) => {
    if (value === null) return "";
    const point = `${(100 * index) / Math.max(values.length - 1, 1)} ${100 - 100 * axis.height(value)}`;
    if (values[index - 1] != null) return `L${point}`;
    return values[index + 1] == null ? `M${point}m-1 0h2` : `M${point}`;
  });
  return segments.join("");
}
