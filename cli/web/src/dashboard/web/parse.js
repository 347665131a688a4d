// Sizes, counts and durations as people type them, in the units of the command line.

import { Problem } from "./api.js";

const BLOCK_BYTES = 4096;
const PREFIXES = "KMGTP";
/** @type {Record<string, number>} */
const UNIT_MS = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 };

/** @param {number} value @param {string} text */
function exact(value, text) {
  if (!Number.isSafeInteger(value)) throw new Problem(`${text} is too large`);
  return value;
}

/** `G`, `Gi` and `GiB` are binary, and `GB` is decimal. @param {string} text */
export function bytes(text) {
  const [, number, prefix, suffix] = /^(\d+(?:\.\d+)?) *(?:B|([KMGTP])(I|IB|B)?)?$/.exec(text.toUpperCase()) ?? [];
  if (!number) throw new Problem(`"${text}" is not a size`, "write a size such as 10G or 1.5T");
  const scale = prefix ? (suffix === "B" ? 1000 : 1024) ** (PREFIXES.indexOf(prefix) + 1) : 1;
  return exact(Math.ceil(Number(number) * scale), text);
}

/** A volume's size, rounded up to a block. @param {string} text */
export function size(text) {
  const value = bytes(text);
  if (value < BLOCK_BYTES) throw new Problem(`${text} is less than one block of 4 KiB`, "add a unit, such as 10G");
  return Math.ceil(value / BLOCK_BYTES) * BLOCK_BYTES;
}

/** @param {string} text */
export const rate = (text) => bytes(text.replace(/\/s$/, ""));

/** @param {string} text */
export function count(text) {
  if (!/^\d+$/.test(text)) throw new Problem(`"${text}" is not a whole number`);
  return exact(Number(text), text);
}

/** The words between commas, spaces and line breaks. @param {string} text */
export const list = (text) => text.split(/[\s,]+/).filter(Boolean);

/** Milliseconds. @param {string} text */
export function duration(text) {
  const [, number, unit] = /^(\d+) *(ms|[smhd])$/.exec(text) ?? [];
  if (!number) throw new Problem(`"${text}" is not a duration`, "write a duration such as 30s, 15m, 1h or 7d");
  return exact(Number(number) * UNIT_MS[unit], text);
}

/** The text that `bytes` reads back exactly. @param {number} value */
export function bytesText(value) {
  const power = [5, 4, 3, 2, 1].find((power) => value % 1024 ** power === 0);
  return power ? `${value / 1024 ** power}${PREFIXES[power - 1]}iB` : `${value}`;
}

/** The text that `duration` reads back exactly. @param {number} ms */
export function durationText(ms) {
  const unit = Object.keys(UNIT_MS).find((unit) => ms % UNIT_MS[unit] === 0) ?? "ms";
  return `${ms / UNIT_MS[unit]}${unit}`;
}
