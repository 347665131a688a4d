// The physical disks under the nodes' pools.

import { h } from "./dom.js";
import * as format from "./format.js";
import { badge, card, gauge, link, listing, numberColumn, table, urgency } from "./widgets.js";

/** @typedef {Disk & {node: string}} NodeDisk */

/** @param {Member} node @returns {NodeDisk[]} */
const disksOf = (node) => node.disks.map((disk) => ({ ...disk, node: node.name }));

/** Only a current reading makes a disk healthy. @param {Disk} disk */
function statesOf({ findings, has_smart }) {
  if (findings.length > 0) return findings.map((code) => code.replace("disk-", ""));
  return [has_smart ? "healthy" : "unknown"];
}

/** @param {Disk} disk */
const worst = (disk) => Math.min(...statesOf(disk).map(urgency));

/** @param {Disk} disk */
const wear = ({ used_percent, findings }) => gauge(used_percent === null ? null : used_percent / 100, findings.includes("disk-worn") ? "warn" : "busy");

/** @type {import("./widgets.js").Column<NodeDisk>[]} */
const COLUMNS = [
  { title: "Node", key: (disk) => disk.node, cell: (disk) => link("nodes", disk.node) },
  { title: "Device", key: (disk) => disk.device, cell: (disk) => disk.device },
  { title: "State", key: worst, cell: (disk) => statesOf(disk).map((state) => [badge(state), " "]) },
  { title: "Pool", key: (disk) => disk.pool, cell: (disk) => disk.pool },
  { title: "Model", key: (disk) => disk.model, cell: (disk) => h("bdi", disk.model ?? format.UNKNOWN) },
  { title: "Serial number", key: (disk) => disk.serial, cell: (disk) => h("bdi", disk.serial || format.UNKNOWN) },
  numberColumn("Temperature", (disk) => disk.celsius, (celsius) => (celsius === null ? format.UNKNOWN : `${celsius} °C`)),
  numberColumn("Uncorrected errors", (disk) => disk.uncorrected_errors, format.count),
  { title: "Endurance used", style: "number", key: (disk) => disk.used_percent, cell: wear },
];

/** @param {View} view */
export function disksPage(view) {
  const nodes = view.snapshot.members.filter((member) => member.role === "node");
  const unknown = nodes.filter((node) => node.disks.length === 0).map((node) => node.name);
  /** @param {NodeDisk} disk */
  const words = (disk) => [disk.node, disk.device, disk.pool, disk.model, disk.serial, ...statesOf(disk)].join(" ");
  return [
    listing(view, "Disks", COLUMNS, nodes.flatMap(disksOf).sort((a, b) => worst(a) - worst(b)), words, "No node has reported a disk."),
    unknown.length > 0 && h("p.faint", `The disks of ${unknown.join(", ")} are unknown.`),
  ];
}

/** @param {Member} node */
export const diskCard = (node) => node.disks.length > 0 && card("Disks", null, table(COLUMNS.slice(1), disksOf(node)));
