// Quantities as text. An unknown quantity is a dash, never zero.

/** @typedef {number | null | undefined} Quantity */

export const UNKNOWN = "–";

/** Three significant digits. @param {number} value */
const digits = (value) => String(value >= 100 ? Math.round(value) : Number(value.toPrecision(3)));

/** @param {Quantity} value */
export function count(value) {
  if (value == null) return UNKNOWN;
  if (value >= 999_500) return `${digits(value / 1e6)}M`;
  if (value >= 10_000) return `${digits(value / 1e3)}k`;
  return value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
}

/** @param {Quantity} value */
export function bytes(value) {
  if (value == null) return UNKNOWN;
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), 6);
  return `${digits(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power]}`;
}

/** @param {Quantity} value */
export const rate = (value) => (value == null ? UNKNOWN : `${bytes(value)}/s`);

/** @param {Quantity} us */
export function latency(us) {
  if (us == null) return UNKNOWN;
  return us >= 1e6 ? `${digits(us / 1e6)} s` : us >= 1e3 ? `${digits(us / 1e3)} ms` : `${Math.round(us)} µs`;
}

/** @param {Quantity} share From 0 to 1. */
export const percent = (share) => (share == null ? UNKNOWN : `${Math.round(share * 100)}%`);

/** A duration in its two largest units. @param {number} ms */
export function span(ms) {
  const seconds = Math.round(ms / 1000);
  const [minutes, hours] = [Math.floor(seconds / 60), Math.floor(seconds / 3600)];
  if (seconds < 60) return `${seconds} s`;
  if (minutes < 60) return `${minutes} min ${seconds % 60} s`;
  return hours < 24 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

/** The local time of day. @param {number} unixMs */
export const clock = (unixMs) => new Date(unixMs).toTimeString().slice(0, 8);

/** The local time, with the date unless it is today. @param {number} unixMs */
export function moment(unixMs) {
  const date = new Date(unixMs);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? clock(unixMs) : `${date.toLocaleDateString("en", { month: "short", day: "numeric" })}, ${clock(unixMs)}`;
}

/** @param {number} value @param {string} noun */
export const plural = (value, noun) => `${value.toLocaleString("en")} ${noun}${value === 1 ? "" : "s"}`;

/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @template T @param {T[]} items @param {(item: T) => number} value */
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
