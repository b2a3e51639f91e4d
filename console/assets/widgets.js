// The parts that several sections share.

import { h } from "./dom.js";
import { date } from "./format.js";

/** @import { Child } from "./dom.js" */

export const HEALTH = {
  ok: { title: "Healthy", tone: "good", icon: "M7 12.5l3.5 3.5L17 9" },
  degraded: { title: "Degraded", tone: "warning", icon: "M12 6.5v7m0 4v0" },
  unavailable: { title: "Unavailable", tone: "error", icon: "M8 8l8 8m0-8l-8 8" },
};
/** Longer lists hide the rest behind a disclosure. */
const LISTED_MAX = 5;

/** @param {string} title @param {Child} content @param {Child} [note] */
export const section = (title, content, note) =>
  h("section", [h("h2", [title, " ", h("span.note", note)]), content], { "aria-label": title });

/** @param {string} text */
export const empty = (text) => h("p.card.empty", text);

/** @param {string} tone @param {string} text */
export const badge = (tone, text) => h(`span.badge.${tone}`, text);

/** @param {string} text */
export const time = (text) => h("time.note", date(text), { datetime: text, title: text });

/**
 * @param {string} key Identifies the list, so that it stays open wherever it moves.
 * @param {Element[]} items
 * @param {number} [shown]
 */
export function list(key, items, shown = LISTED_MAX) {
  const rest = items.slice(shown);
  const more = rest.length > 0 && h("details", [h("summary", `${rest.length} more`), h("ul", rest)], { "data-key": key });
  return [h("ul", items.slice(0, shown)), more];
}

/** @param {string[]} columns @param {Child[][]} rows */
export function table(columns, rows) {
  const head = h("tr", columns.map((column) => h("th", column)));
  const body = rows.map((cells) => h("tr", cells.map((cell, index) => h("td", cell, { "data-label": columns[index] }))));
  return h("div.card.rows", h("table", [h("thead", head), h("tbody", body)]));
}

/** @param {number} used @param {number | null} limit @param {(value: number) => string} format */
export function fill(used, limit, format) {
  if (!limit) return h("div", format(used));
  const percent = (100 * used) / limit;
  return h("div", [
    h("div.spread", [`${format(used)} of ${format(limit)}`, h("span.note", `${Math.floor(percent)}%`)]),
    h(percent >= 90 ? "svg.bar.error" : "svg.bar", h("rect", [], { width: `${percent}%`, height: "100%" }), { "aria-hidden": "true" }),
  ]);
}
