// The trash, and the protection of a volume.

import { call, identity, path, readList } from "./api.js";
import { action } from "./dialog.js";
import * as format from "./format.js";
import { card, href, numberColumn, table } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */
/** @typedef {{id: string, name: string, alias: string | null, size_bytes: number, snapshot_count: number, deleted_unix_ms: number, expires_unix_ms: number}} Entry */

/** @param {Entry} entry @returns {Form} */
const undelete = ({ id, name }) => ({
  title: `Undelete ${name}`,
  text: "It returns with its snapshots, but unexported and without its schedules.",
  verb: "Undelete",
  fields: [{ name: "new_name", label: "Name", value: name, required: true }],
  async submit({ new_name }) {
    await call("POST", path`trash/${id}/undelete`, new_name === name ? {} : { new_name });
    location.hash = href("volumes", new_name);
    return `Undeleted volume ${new_name}.`;
  },
});

/** @param {Entry} entry @returns {Form} */
const purge = ({ id, name }) => ({
  title: `Purge ${name}`,
  text: "This destroys the volume's data on every replica, and cannot be undone.",
  verb: "Purge",
  confirm: name,
  async submit() {
    await call("DELETE", path`trash/${id}`);
    return `Purged volume ${name}.`;
  },
});

/** @returns {Form} */
const emptyTrash = () => ({
  title: "Empty the trash",
  text: "This destroys every volume in the trash, and cannot be undone.",
  verb: "Empty",
  confirm: "trash",
  async submit() {
    await call("DELETE", "trash");
    return "Emptied the trash.";
  },
});

/** @param {VolumeSettings} volume @returns {Form} */
export const protect = ({ name, protected: isProtected }) => ({
  title: `${isProtected ? "Unprotect" : "Protect"} ${name}`,
  text: "A protected volume cannot be deleted, rolled back or overwritten. Its hosts still write to it.",
  verb: isProtected ? "Unprotect" : "Protect",
  async submit() {
    await call("PATCH", path`volumes/${name}`, { protect: !isProtected });
    return `Volume ${name} is ${isProtected ? "no longer" : "now"} protected.`;
  },
});

/** @type {import("./widgets.js").Column<Entry>[]} */
const COLUMNS = [
  { title: "Volume", cell: (entry) => (entry.alias === null ? entry.name : `${entry.name} (${entry.alias})`) },
  numberColumn("Size", (entry) => entry.size_bytes, format.bytes),
  numberColumn("Snapshots", (entry) => entry.snapshot_count, format.count),
  { title: "Deleted", cell: (entry) => format.moment(entry.deleted_unix_ms) },
  { title: "Expires", cell: (entry) => format.moment(entry.expires_unix_ms) },
  { title: "Actions", cell: (entry) => [action("Undelete", () => undelete(entry), entry.name), action("Purge", () => purge(entry), entry.name)] },
];

/** The card is absent while the trash is empty. */
export function trashCard() {
  /** @type {Entry[]} */
  const entries = identity() === null ? [] : (readList("trash").value ?? []);
  return entries.length > 0 && card("Trash", action("Empty trash", emptyTrash), table(COLUMNS, entries));
}
