// Standby volumes, and the forms that change a volume's role.

import { call, path, readList } from "./api.js";
import { action } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import * as parse from "./parse.js";
import { badge, link, prose, table } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */

/**
 * A choice among the repositories that the page has read.
 * @param {string} value @param {string} [none] The label for choosing none. @returns {import("./dialog.js").Field}
 */
export function repositoryField(value, none) {
  const names = new Set([value, ...(readList("repositories").value ?? []).map((repository) => repository.name)].filter(Boolean));
  return { name: "repository", label: "Repository", value, options: [...(none ? [["", none]] : []), ...[...names].map((name) => [name, name])] };
}

/** @param {string} repository @returns {Form} */
export const follow = (repository) => ({
  title: "Follow a volume",
  text: "The standby applies each new backup of its primary. Hosts cannot use it until it is promoted.",
  verb: "Follow",
  fields: [
    repositoryField(repository),
    { name: "source", label: "Name of the primary", required: true, half: true },
    { name: "name", label: "Name of the standby", hint: "The same", half: true },
    { name: "replicas", label: "Replicas per mirror", hint: "As in the backup", parse: parse.count },
  ],
  async submit({ source, name, ...values }) {
    return `Started ${(await call("POST", "standbys", { ...values, volumes: [{ source, name }] })).title}.`;
  },
});

/** @param {string} volume @param {string} repository @returns {Form} */
export const demote = (volume, repository) => ({
  title: `Demote ${volume}`,
  text: `The volume is closed, publishes a final backup to ${repository}, and becomes a standby. Disconnect its initiators first.`,
  verb: "Demote",
  confirm: volume,
  fields: [{ name: "together_with", label: "Other volumes of its group", hint: "None", parse: (text) => text.split(/[\s,]+/) }],
  async submit(values) {
    const job = await call("POST", path`volumes/${volume}/demote`, { ...values, repository });
    return `Started ${job.title}. Promote the standby when it is done.`;
  },
});

/** @param {Standby} standby @returns {Form} */
const promote = ({ volume }) => ({
  title: `Promote ${volume}`,
  text: "The standby and its group apply the newest backup, and are exported. Forcing does not stop a primary that still runs.",
  verb: "Promote",
  confirm: volume,
  fields: [{ name: "force", label: "Force it, and lose the primary's writes since its last backup", type: "checkbox" }],
  async submit(values) {
    const { volumes, warnings, has_schedule: hasSchedule } = await call("POST", path`volumes/${volume}/promote`, values);
    const warning = warnings.length ? ` Warning: ${warnings.join("; ")}.` : "";
    return `Promoted ${volumes.join(", ")}.${warning}${hasSchedule ? "" : " Add a schedule to keep it backed up."}`;
  },
});

/** @type {import("./widgets.js").Column<Standby>[]} */
const COLUMNS = [
  { title: "Standby", cell: (row) => link("volumes", row.volume) },
  { title: "Primary", cell: (row) => `${row.repository}/${row.source}` },
  { title: "State", style: "wide", cell: (row) => h("div.aside", badge(row.state), row.failure !== null && h("span", prose(row.failure))) },
  { title: "Lag", cell: (row) => (row.final ? "Final backup" : row.lag_ms === null ? format.UNKNOWN : format.span(row.lag_ms)) },
  { title: "", style: "actions", cell: (row) => action("Promote", () => promote(row), row.volume) },
];

/** @param {Standby[]} standbys */
export const standbyTable = (standbys) => table(COLUMNS, standbys);
