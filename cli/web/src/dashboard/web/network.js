// The links between the hosts: live from the continuous probes, and measured on request.

import { call } from "./api.js";
import { action, mayChange } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { badge, card, empty, stateName, table } from "./widgets.js";

/** @type {{unixMs: number, check: NetworkCheck} | null} */
let measured = null;

/** @returns {import("./dialog.js").Form} */
const measure = () => ({
  title: "Measure the network",
  text: "Each host sends a few packets to the control and data ports of the others.",
  verb: "Measure",
  async submit() {
    /** @type {NetworkCheck} */
    const check = await call("POST", "network-check");
    measured = { unixMs: Date.now(), check };
    return check.ok ? "Every link works." : `The check has ${format.plural(check.findings.length, "finding")}.`;
  },
});

/** @param {string} from @param {string} to */
const pair = (from, to) => `${from}\n${to}`;

/** @template {{name: string}} T @param {T[]} hosts @param {(from: T, to: T) => Child} cell */
const matrix = (hosts, cell) => table([
  { title: "From", key: (from) => from.name, cell: (from) => from.name },
  ...hosts.map((to) => ({ title: `To ${to.name}`, key: () => 0, cell: (/** @type {T} */ from) => cell(from, to) })),
], hosts);

/** @param {HostLink} link @param {string} title */
const fault = ({ state, packet_bytes }, title) =>
  h("span.badge.bad", { title }, state === "mtu" ? `Drops above ${packet_bytes} bytes` : stateName(state));

/** @param {Snapshot} snapshot */
function liveMatrix({ network, stale }) {
  const broken = new Map(network.broken.map((link) => [pair(link.from, link.to), link]));
  return matrix(network.hosts, (from, to) => {
    const link = broken.get(pair(from.name, to.name));
    if (link) return fault(link, link.addresses.join(", "));
    if (from === to) return format.UNKNOWN;
    return badge(from.reporting && to.reporting && stale === null ? "up" : "unknown");
  });
}

/** Each cell shows the worst link between the two hosts' daemons. @param {NetworkCheck} check @param {string} port */
function measuredMatrix({ hosts, links }, port) {
  /** @param {HostLink} link */
  const rank = ({ state }) => (state === "ok" ? 0 : state === "unknown" ? 1 : 2);
  const sorted = links.filter((link) => link.port === port).sort((a, b) => rank(a) - rank(b));
  const worst = new Map(sorted.map((link) => [pair(link.from, link.to), link]));
  return matrix(hosts, (from, to) => {
    const link = worst.get(pair(from.name, to.name));
    if (!link) return format.UNKNOWN;
    if (link.state === "ok") return `${format.latency(link.round_trip_us)}, ${link.packet_bytes} bytes`;
    return link.state === "unknown" ? badge("unknown") : fault(link, link.address);
  });
}

/** @param {{unixMs: number, check: NetworkCheck}} result */
const measuredCards = ({ unixMs, check }) => [
  ["control", "data"].map((port) =>
    card(`${format.capital(port)} ports`, `Round trip and largest packet at ${format.moment(unixMs)}`, measuredMatrix(check, port))),
  check.findings.length > 0 && card("Findings of the measurement", null, check.findings.map(({ cause }) => empty(cause))),
];

/** @param {View} view */
export const networkPage = ({ snapshot }) => [
  card("Links between hosts", action("Measure", measure, "the network"),
    snapshot.network.hosts.length > 0 ? liveMatrix(snapshot) : empty("No host is known.")),
  mayChange() && measured && measuredCards(measured),
];
