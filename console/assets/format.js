// Numbers, sizes and times as text.

const THREE_DIGITS = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const DATE = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit" });
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/** @param {number} value */
export const count = (value) => Math.round(value).toLocaleString("en");

/** @param {number} value @param {string} noun */
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** Cuts to three digits or to a whole number, as the commands do. @param {number} value */
export function bytes(value) {
  const power = value < 1 ? 0 : Math.floor(Math.log2(value) / 10);
  const scaled = Math.floor(value) / 1024 ** power;
  const steps = scaled < 10 ? 100 : scaled < 100 ? 10 : 1;
  return `${Math.floor(scaled * steps) / steps} ${BYTE_UNITS[power]}`;
}

/** @param {number} value */
export const throughput = (value) => `${bytes(value)}/s`;

/** @param {number} value */
export const rate = (value) => `${THREE_DIGITS.format(value)}/s`;

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds >= 172800) return `${Math.floor(seconds / 86400)} days`;
  if (seconds >= 7200) return `${Math.floor(seconds / 3600)} h`;
  if (seconds >= 120) return `${Math.floor(seconds / 60)} min`;
  return seconds >= 1 ? `${THREE_DIGITS.format(seconds)} s` : `${THREE_DIGITS.format(seconds * 1000)} ms`;
}

/** @param {string} text RFC 3339. */
export const date = (text) => (Date.parse(text) ? DATE.format(new Date(text)) : text);
