// Repositories with their backups, and a volume's own backups.

import { call, identity, path, read, readList } from "./api.js";
import { action, unread } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { NEW_NAME } from "./forms.js";
import { jobsCard } from "./jobs.js";
import * as parse from "./parse.js";
import { demote, follow, repositoryField, standbyTable } from "./standbys.js";
import { badge, card, empty, href, link, listing, numberColumn, prose, table } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */

/** A store may charge for each listing, so it is repeated only this often, or when a job ends. */
const LISTING_REFRESH_MS = 300_000;
const JOB_KINDS = ["backup", "restore", "follow", "verify", "verify-repository", "delete", "prune"];

/** @type {import("./dialog.js").Field} */
const LIMIT = { name: "limit", label: "Bytes per second", hint: "No limit", parse: parse.rate };

/** @param {Job} job */
const started = (job) => `Started ${job.title}.`;

/** @param {string} volume @param {string} repository @returns {Form} */
const backUp = (volume, repository) => ({
  title: `Back up ${volume}`,
  text: "The volume stays in use. Only the data that the repository lacks is uploaded.",
  verb: "Back up",
  fields: [repositoryField(repository), LIMIT],
  submit: async (values) => started(await call("POST", path`volumes/${volume}/backups`, values)),
});

/** @param {string} repository @param {Backup} backup @returns {Form} */
const restore = (repository, { name, unix_ms, encrypted }) => ({
  title: `Restore ${name}`,
  text: `The new volume has the contents of ${format.moment(unix_ms)}, and no access list.`
    + (encrypted ? " It is encrypted, and needs `cluster unlock-volume`." : ""),
  verb: "Restore",
  fields: [
    NEW_NAME,
    { name: "replicas", label: "Replicas per mirror", hint: "As in the backup", half: true, parse: parse.count },
    { ...LIMIT, half: true },
    { name: "live", label: "Serve it at once, and fill it in the background", type: "checkbox" },
  ],
  async submit(values) {
    const job = await call("POST", path`repositories/${repository}/backups/${name}/restore`, values);
    location.hash = href("volumes", values.name);
    return job.state === "done" ? `Restored volume ${values.name}.` : started(job);
  },
});

/** @param {string} repository @param {Backup} backup @returns {Form} */
const verify = (repository, { name }) => ({
  title: `Verify ${name}`,
  text: "This downloads the whole backup. The result appears among the events.",
  verb: "Verify",
  fields: [LIMIT],
  submit: async (values) => started(await call("POST", path`repositories/${repository}/backups/${name}/verify`, values)),
});

/** @param {string} repository @param {Backup} backup @returns {Form} */
const deleteBackup = (repository, { name, volume, group_size: count }) => ({
  title: `Delete ${name}`,
  text: `This cannot be undone. Other backups stay complete.${count > 1 ? ` All ${count} volumes of this backup are deleted.` : ""}`,
  verb: "Delete",
  confirm: volume,
  submit: async () => started(await call("DELETE", path`repositories/${repository}/backups/${name}`)),
});

/** @param {string} repository @returns {Form} */
const prune = (repository) => ({
  title: `Prune ${repository}`,
  text: "This deletes this cluster's expired backups, and frees the space of deleted backups and abandoned jobs.",
  verb: "Prune",
  fields: [LIMIT],
  submit: async (values) => started(await call("POST", path`repositories/${repository}/prune`, values)),
});

/** @param {string} name @param {string} label @param {number | null} ms @returns {import("./dialog.js").Field} */
const period = (name, label, ms) => ({ name, label, hint: "Never", half: true, parse: parse.duration, value: ms === null ? "" : parse.durationText(ms) });

/** @param {string} repository @param {Verification} plan @returns {Form} */
const editVerification = (repository, plan) => ({
  title: `Verification of ${repository}`,
  text: "Each check reads a share of the data, for which the store may charge. A drill needs room for a copy of the volume.",
  verb: "Save",
  fields: [
    period("every_ms", "Check the structure every", plan.every_ms),
    period("read_all_every_ms", "Read all data every", plan.read_all_every_ms),
    period("drill_every_ms", "Rehearse a restore every", plan.drill_every_ms),
    { ...LIMIT, required: true, half: true, hint: "Such as 50MiB", value: parse.bytesText(plan.limit) },
  ],
  async submit(values) {
    await call("PUT", path`repositories/${repository}/verification`, values);
    return `Saved the verification of ${repository}.`;
  },
});

/** @param {Repository} repository */
function verified({ verification, missing }) {
  if (missing) return "Repository missing";
  if (verification?.last_unix_ms) return format.moment(verification.last_unix_ms);
  return verification?.every_ms ? "Not yet" : "Off";
}

/** @param {string | null | undefined} failure */
const failed = (failure) => typeof failure === "string" && [badge("failed"), h("span", prose(failure))];

/** @param {string} repository @returns {Form} */
const removeRepository = (repository) => ({
  title: `Remove ${repository}`,
  text: "Its backups stay in the store. The gateways delete its key, so make sure that you have a copy.",
  verb: "Remove",
  confirm: repository,
  async submit() {
    await call("DELETE", path`repositories/${repository}`);
    return `Removed repository ${repository}.`;
  },
});

/** @type {import("./widgets.js").Column<Repository>[]} */
const REPOSITORY_COLUMNS = [
  { title: "Repository", cell: (row) => link("backups", row.name) },
  { title: "Location", style: "wide", cell: (row) => h("code", h("bdi", row.location)) },
  { title: "Encrypted", cell: (row) => (row.encrypted ? "Yes" : "No") },
  { title: "Gateways", cell: (row) => row.gateways.join(", ") || format.UNKNOWN },
  { title: "Verified", cell: verified },
  {
    title: "Notes",
    cell: (row) => h("div.aside",
      failed(row.damaged_backups.length ? format.plural(row.damaged_backups.length, "damaged backup") : null),
      failed(row.verification?.failure), failed(row.pruning_failure)),
  },
  {
    title: "",
    style: "actions",
    cell: ({ name, verification }) => [
      verification && action("Verification", () => editVerification(name, verification), name),
      action("Prune", () => prune(name), name),
      action("Remove", () => removeRepository(name), name),
    ],
  },
];

/** @param {string} repository @returns {import("./widgets.js").Column<Backup>[]} */
const backupColumns = (repository) => [
  { title: "Backup", key: (row) => row.name, cell: (row) => h("b.name", { title: row.name }, row.name) },
  { title: "Taken", key: (row) => row.unix_ms, cell: (row) => format.moment(row.unix_ms) },
  numberColumn("Size", (row) => row.size_bytes, format.bytes),
  numberColumn("Added", (row) => row.added_bytes, format.bytes),
  { title: "Cluster", key: (row) => row.cluster, cell: (row) => h("code", row.cluster.slice(0, 8)) },
  { title: "Volume id", key: (row) => row.volume_id, cell: (row) => h("code", row.volume_id.replace("-", "").slice(0, 12)) },
  {
    title: "Notes",
    cell: (row) => [
      row.damaged && "Damaged", row.scheduled && "Scheduled", row.final && "Final", row.group_size > 1 && `Group of ${row.group_size}`,
      row.keep_until_unix_ms !== null && `Locked until ${format.moment(row.keep_until_unix_ms)}`,
    ].filter(Boolean).join(", "),
  },
  {
    title: "",
    style: "actions",
    cell: (row) => [
      action("Restore", () => restore(repository, row), row.name),
      action("Verify", () => verify(repository, row), row.name),
      action("Delete", () => deleteBackup(repository, row), row.name),
    ],
  },
];

/** The ids of the jobs that change a listing, as the page last saw them. */
let knownJobs = "";

/** @param {View} view @param {string} repository */
function backupList(view, repository) {
  /** @type {Job[]} */
  const jobs = readList("jobs").value ?? [];
  const changing = jobs.filter((job) => job.kind === "backup" || job.kind === "delete").map((job) => job.id).join();
  /** @type {Resource<Backup[]>} */
  const backups = readList(path`repositories/${repository}/backups`, LISTING_REFRESH_MS, changing !== knownJobs);
  knownJobs = changing;
  const title = `Backups in ${repository}`;
  if (!backups.value) return card(title, null, unread(backups));
  const newestFirst = [...backups.value].reverse();
  return [listing(view, title, backupColumns(repository), newestFirst, (row) => row.name, "The repository has no backups."), unread(backups)];
}

/** @param {View} view @param {string} [repository] */
export function backupsPage(view, repository) {
  if (!identity()) return card("Backups", null, empty("Log in with an API token to see the backups."));
  const jobs = h("div.stack", jobsCard(view, (job) => JOB_KINDS.includes(job.kind)));
  if (repository) return [jobs, backupList(view, repository)];
  /** @type {Resource<Repository[]>} */
  const repositories = readList("repositories");
  /** @type {Resource<Standby[]>} */
  const standbys = readList("standbys");
  const first = repositories.value?.[0];
  const none = "There are no repositories. `cluster add-repository NAME LOCATION --key-file FILE` on a gateway's host adds one.";
  return [
    card("Repositories", null, unread(repositories), repositories.value && (first ? table(REPOSITORY_COLUMNS, repositories.value) : empty(none))),
    jobs,
    first && card("Standbys", action("Follow a volume", () => follow(first.name)),
      unread(standbys), standbys.value && (standbys.value.length ? standbyTable(standbys.value) : empty("No volume is a standby."))),
  ];
}

/** @type {import("./widgets.js").Column<BackupState>[]} */
const STATE_COLUMNS = [
  { title: "Repository", cell: (row) => link("backups", row.repository) },
  { title: "Last good backup", cell: (row) => (row.age_ms === null ? "None" : `${format.span(row.age_ms)} ago`) },
  { title: "Proven restorable", cell: (row) => (row.proven_age_ms === null ? "Not yet" : `${format.span(row.proven_age_ms)} ago`) },
  { title: "Scheduled", cell: (row) => (row.scheduled ? "Yes" : "No") },
  {
    title: "Notes",
    style: "wide",
    cell: (row) => h("div.aside", row.late && badge("late"), failed(row.failure), failed(row.drill_failure)),
  },
];

/** Nothing is shown in a cluster without repositories. @param {string} volume */
export function backupCard(volume) {
  /** @type {Repository | undefined} */
  const first = readList("repositories").value?.[0];
  /** @type {{repositories: BackupState[], standby: Standby | null} | undefined} */
  const state = first && read(path`volumes/${volume}/backups`).value;
  if (!first || !state) return null;
  if (state.standby) return card("Standby", null, standbyTable([state.standby]));
  const usual = state.repositories.find((row) => row.scheduled) ?? state.repositories.at(0);
  return card("Backups",
    [action("Back up", () => backUp(volume, usual?.repository ?? first.name)), usual && action("Demote", () => demote(volume, usual.repository))],
    usual ? table(STATE_COLUMNS, state.repositories) : empty("The volume has no backups."));
}
