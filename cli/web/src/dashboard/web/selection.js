// Selecting several volumes in a list, and acting on all of them.

import { Problem, call, path, readList } from "./api.js";
import { action, mayChange } from "./dialog.js";
import { h, onClick } from "./dom.js";
import * as format from "./format.js";
import { labelsField } from "./settings.js";
import { editSchedule } from "./snapshots.js";

/** @typedef {import("./dialog.js").Form} Form */

/** @type {Set<string>} */
const selected = new Set();

export const clearSelection = () => selected.clear();

/** @param {string} name */
function toggle(name) {
  if (!selected.delete(name)) selected.add(name);
  dispatchEvent(new Event("resource"));
}

/** @param {Volume} volume */
const isUsable = ({ state }) => state !== "kept-for-clones" && state !== "deleting";

/** Only an admin gets the column. @returns {import("./widgets.js").Column<Volume>[]} */
export const selectionColumn = () => (mayChange() ? [{
  title: "",
  style: "tick",
  cell: (volume) => isUsable(volume) && onClick(
    h("button", { "type": "button", "role": "checkbox", "aria-checked": `${selected.has(volume.name)}`, "aria-label": `Select ${volume.name}` }),
    () => toggle(volume.name)),
}] : []);

/**
 * Goes on after a failure. The volumes that failed stay selected, and repeating the form tries only those.
 * @param {string[]} names @param {string} done @param {(name: string) => Promise<unknown>} change
 */
async function forEach(names, done, change) {
  const wanted = names.filter((name) => selected.has(name));
  /** @type {Problem[]} */
  const problems = [];
  for (const name of wanted) await change(name).then(() => selected.delete(name), (problem) => problems.push(problem));
  const summary = `${done} ${format.plural(wanted.length - problems.length, "volume")}`;
  if (problems.length === 0) return `${summary}.`;
  throw new Problem(`${summary}, and ${problems.length} failed: ${problems.map((problem) => problem.message).join("; ")}`, problems[0].next);
}

/** @param {string[]} names @returns {Form} */
const snapshotAll = ([first, ...others]) => ({
  title: `Take a snapshot of ${format.plural(others.length + 1, "volume")}`,
  text: `The snapshots of ${[first, ...others].join(", ")} show one moment.`,
  verb: "Take snapshot",
  fields: [{ name: "name", label: "Name", hint: "snap-YYYYMMDD-HHMMSS" }],
  submit: async (values) => `Took snapshot ${(await call("POST", path`volumes/${first}/snapshots`, { ...values, together_with: others })).name}.`,
});

/** @param {string[]} names @returns {Form} */
const labelAll = (names) => ({
  title: `Label ${format.plural(names.length, "volume")}`,
  text: `${names.join(", ")} keep their other labels.`,
  verb: "Add labels",
  fields: [{ ...labelsField({}), required: true }],
  submit: ({ labels }) => forEach(names, "Labelled", (name) => call("PATCH", path`volumes/${name}`, { labels })),
});

/** @param {string[]} names @returns {Form} */
const exportAll = (names) => ({
  title: `Export ${format.plural(names.length, "volume")}`,
  text: `Each of ${names.join(", ")} that has no gateway gets the one with the fewest exports.`,
  verb: "Export",
  submit: () => forEach(names, "Exported", (name) => call("PUT", path`volumes/${name}/export`, {})),
});

/** @param {string[]} names @returns {Form} */
const unexportAll = (names) => ({
  title: `Stop serving ${format.plural(names.length, "volume")}`,
  text: `This disconnects the hosts of ${names.join(", ")}.`,
  verb: "Stop serving",
  confirm: format.plural(names.length, "volume"),
  submit: () => forEach(names, "Stopped serving", (name) => call("DELETE", path`volumes/${name}/export`)),
});

/** @param {string[]} names @returns {Form} */
const deleteAll = (names) => ({
  title: `Delete ${format.plural(names.length, "volume")}`,
  text: `This destroys the data of ${names.join(", ")}, and cannot be undone.`,
  verb: "Delete",
  confirm: format.plural(names.length, "volume"),
  fields: [{ name: "all", label: "Also delete their snapshots", type: "checkbox" }],
  submit: ({ all }) => forEach(names, "Deleted", (name) => call("DELETE", path`volumes/${name}?with_snapshots=${all}`)),
});

/** The buttons for the selected ones of `volumes`. @param {Volume[]} volumes */
export function selectionActions(volumes) {
  const names = volumes.filter(isUsable).map((volume) => volume.name).filter((name) => selected.has(name));
  if (names.length === 0) return null;
  // The schedule's form offers them.
  readList("repositories");
  return [
    `${names.length} selected`,
    action("Snapshot", () => snapshotAll(names), "selected"),
    action("Schedule", () => editSchedule(names[0], undefined, names.slice(1)), "selected"),
    action("Label", () => labelAll(names), "selected"),
    action("Export", () => exportAll(names), "selected"),
    action("Stop serving", () => unexportAll(names), "selected"),
    action("Delete", () => deleteAll(names), "selected"),
  ];
}
