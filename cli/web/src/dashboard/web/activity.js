// Findings, rebuilds, initiators and events.

import { h } from "./dom.js";
import * as format from "./format.js";
import { supportCard } from "./support.js";
import { badge, card, empty, link, listing, meter, numberColumn, prose, table, tone, withQuery } from "./widgets.js";

/** A card shows this many rows until the reader asks for all. */
const FEW_ROWS = 5;

/**
 * The first few items and a link to the rest.
 * @template T
 * @param {View} view @param {string} name @param {T[]} items @returns {[T[], Child]}
 */
export function few(view, name, items) {
  if (items.length <= FEW_ROWS) return [items, null];
  const isOpen = view.query.get(name) === "all";
  const toggle = h("a", { href: withQuery(view, { [name]: isOpen ? "few" : "all" }) }, isOpen ? "Show fewer" : `Show all ${items.length}`);
  return [isOpen ? items : items.slice(0, FEW_ROWS), toggle];
}

/** Whether `text` has `name` as a whole word. @param {string} text @param {string} name */
export const mentions = (text, name) => text.split(/[\s,;:()`/']+/).includes(name);

/** @param {View} view @param {Finding[]} all */
export function findings(view, all) {
  const [shown, toggle] = few(view, "findings", all);
  return all.length > 0 && h("ul.findings",
    shown.map(({ health, cause, next }) =>
      h(`li.${health === "HEALTHY" ? "busy" : tone(health)}`, h("p", prose(cause)), next && h("p.faint", h("b", "Next: "), prose(next)))),
    toggle && h("li.more", toggle));
}

/** @type {import("./widgets.js").Column<Rebuild>[]} */
const REBUILD_COLUMNS = [
  { title: "Volume", cell: (row) => link("volumes", row.volume) },
  { title: "Work", cell: (row) => `${format.capital(row.kind)} of ${format.plural(row.replicas, "replica")}` },
  { title: "Node", cell: (row) => link("nodes", row.node) },
  {
    title: "Progress",
    style: "wide",
    cell: (row) => [
      h("span.gauge", meter(row.done, row.waiting ? "warn" : "busy"), h("span", format.percent(Math.min(row.done, 0.99)))),
      row.waiting && h("p.faint", "Waiting: ", prose(row.waiting)),
    ],
  },
  numberColumn("Copy rate", (row) => row.bytes_per_second, format.rate),
  numberColumn("Time left", (row) => row.eta_ms, (ms) => (ms === null ? format.UNKNOWN : format.span(Math.max(ms, 1000)))),
];

/** @param {View} view @param {Rebuild[]} all */
export function rebuilds(view, all) {
  const [shown, toggle] = few(view, "rebuilds", all);
  return all.length > 0 && card("Rebuilds", toggle, table(REBUILD_COLUMNS, shown));
}

/** @type {import("./widgets.js").Column<Initiator>[]} */
const INITIATOR_COLUMNS = [
  // `bdi` keeps a name's direction marks from reordering its neighbours.
  { title: "Initiator", style: "wide", key: (row) => row.name, cell: (row) => [h("bdi.iqn", row.name), " ", h("bdi.faint", row.alias)] },
  { title: "Address", key: (row) => row.address, cell: (row) => row.address },
  { title: "Volume", key: (row) => row.volume, cell: (row) => link("volumes", row.volume) },
  { title: "Gateway", key: (row) => row.gateway, cell: (row) => link("nodes", row.gateway) },
  { title: "Access", cell: (row) => (row.read_only ? "Read-only" : "Read-write") },
  numberColumn("Logged in for", (row) => row.age_ms, (ms) => format.span(ms ?? 0)),
];

/** @param {View} view @param {Initiator[]} rows */
export const initiators = (view, rows) =>
  listing(view, "Initiators", INITIATOR_COLUMNS, rows, (row) => `${row.name} ${row.alias} ${row.address} ${row.volume} ${row.gateway}`,
    "No initiator is logged in at a gateway that answers.");

/** @type {import("./widgets.js").Column<ClusterEvent>[]} */
const EVENT_COLUMNS = [
  { title: "Time", style: "faint", cell: (row) => format.moment(row.unix_ms) },
  { title: "Severity", cell: (row) => badge(row.severity) },
  { title: "Event", style: "widest", cell: (row) => h("bdi", row.message) },
  { title: "Caller", style: "faint", cell: (row) => h("bdi.name", row.caller) },
];
const NO_EVENTS = "No events are known.";

/** @param {ClusterEvent} row */
const eventWords = (row) => [row.severity, row.volume, row.node, row.caller, row.message].join(" ");

/** @param {View} view */
export const eventsPage = (view) =>
  [supportCard(), listing(view, "Events", EVENT_COLUMNS, view.snapshot.events, eventWords, NO_EVENTS)];

/** @param {View} view @param {string} [name] Only the events that mention this name. */
export function recentEvents(view, name) {
  const rows = view.snapshot.events.filter((row) => !name || mentions(eventWords(row), name)).slice(0, 8);
  const all = h("a", { href: `#/events?${new URLSearchParams({ filter: name ?? "" })}` }, "All events");
  return card("Recent events", all, rows.length ? table(EVENT_COLUMNS, rows) : empty(NO_EVENTS));
}
