// The live plots of IOPS, throughput and latency.

import { h } from "./dom.js";
import * as format from "./format.js";
import { iops, meanLatency, throughput } from "./widgets.js";

/** The plots widen through these spans as the history grows. */
const SPANS_MINUTES = [1, 2, 5];
/** Points that are further apart are not joined. */
const MAX_GAP_MS = 3500;
const PLOTS = [
  { title: "IOPS", column: 1, show: format.count, total: iops, base: 1000, least: 10 },
  { title: "Throughput", column: 3, show: format.rate, total: throughput, base: 1024, least: 1024 },
  { title: "Mean latency", column: 5, show: format.latency, total: meanLatency, base: 1000, least: 100 },
];

/** The lowest round figure that is at least `value`. @param {number} value @param {number} base */
function ceiling(value, base) {
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  const steps = [1, 2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600];
  return unit * (steps.find((step) => step * unit >= value) ?? base);
}

/**
 * The runs of consecutive known values, as coordinates from 0 to 100.
 * @param {Point[]} points @param {number} column @param {(unixMs: number) => number} x @param {number} top
 */
function runs(points, column, x, top) {
  /** @type {string[][][]} */
  const found = [];
  let lastMs = -Infinity;
  for (const point of points) {
    const value = point[column];
    if (value == null) continue;
    if (point[0] - lastMs > MAX_GAP_MS) found.push([]);
    found[found.length - 1].push([x(point[0]).toFixed(2), (100 - (100 * value) / top).toFixed(2)]);
    lastMs = point[0];
  }
  return found;
}

/** @param {View} view @param {Io | null} io The current figures. */
export function plots(view, io) {
  const endMs = view.history.at(-1)?.[0] ?? view.snapshot.unix_ms;
  const knownMs = endMs - (view.history[0]?.[0] ?? endMs);
  const minutes = SPANS_MINUTES.find((span) => span * 60_000 >= knownMs) ?? Math.max(...SPANS_MINUTES);
  const points = view.history.filter((point) => point[0] >= endMs - minutes * 60_000);
  /** @param {number} unixMs */
  const x = (unixMs) => 100 - (endMs - unixMs) / (minutes * 600);
  const { pointer } = view;
  const pointed = pointer === null ? undefined : points.find((point) => x(point[0]) >= pointer * 100);
  const current = io && [
    0, io.read_iops, io.write_iops, io.read_bytes_per_second, io.write_bytes_per_second, io.read_latency_us, io.write_latency_us,
  ];
  return h("div.plots", PLOTS.map(({ title, column, show, total, base, least }) => {
    const top = ceiling(Math.max(least, ...points.flatMap((point) => [point[column] ?? 0, point[column + 1] ?? 0])), base);
    const lines = ["read", "write"].map((kind, offset) => {
      const parts = runs(points, column + offset, x, top);
      const area = parts.map((run) => `M${run[0][0]},100L${run.join("L")}V100Z`).join("");
      return [h(`path.area.${kind}`, { d: area }), h(`path.line.${kind}`, { d: parts.map((run) => `M${run.join("L")}`).join("") })];
    });
    const legend = ["read", "write"].map((kind, offset) =>
      h(`div.${kind}`, h("i"), format.capital(kind), h("b", show((pointed ?? current)?.[column + offset]))));
    return h("section.card.plot", { "aria-label": title },
      h("header",
        h("div", h("h2", title, pointed && ` at ${format.clock(pointed[0])}`), h("strong", show(total(pointed ? ioAt(pointed) : io)))),
        h("div.series", legend)),
      h("div.frame",
        h("div.y", [top, top / 2].map((value) => h("span", show(value))), h("span", "0")),
        h("div.canvas", h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
          h("path.grid", { d: "M0,0H100M0,50H100M0,100H100" }),
          lines,
          pointed && h("path.cursor", { d: `M${x(pointed[0])},0V100` }))),
        h("div.x", h("span", `${minutes} min ago`), h("span", format.clock(endMs)))));
  }));
}

/** @param {Point} point @returns {Io | null} */
function ioAt([, reads, writes, read, written, read_latency_us, write_latency_us]) {
  if (reads == null || writes == null || read == null || written == null) return null;
  const rates = { read_iops: reads, write_iops: writes, read_bytes_per_second: read, write_bytes_per_second: written };
  return { ...rates, read_latency_us, write_latency_us };
}
