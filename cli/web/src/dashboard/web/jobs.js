// Jobs with their progress, and the forms for planned work on a node.

import { few } from "./activity.js";
import { call, identity, path, read, readList } from "./api.js";
import { action, mayChange, unread } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { badge, card, empty, listing, meter, numberColumn, prose, table, tone, urgency } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */

/** @param {Job} job @returns {Form} */
const cancelJob = ({ id, title, kind }) => ({
  title: `Stop ${title}`,
  text: `The work that is already done stays.${kind === "drain" ? " New replicas can be placed there again." : ""}`,
  verb: "Stop job",
  async submit() {
    await call("POST", path`jobs/${id}/cancel`);
    return `Stopped ${title}.`;
  },
});

/** A standby's job runs for as long as it follows. @param {Job} job */
const stateOf = ({ kind, state, progress }) => (kind === "follow" && state === "running" && progress === null ? "following" : state);

/** @type {import("./widgets.js").Column<Job>[]} */
const JOB_COLUMNS = [
  { title: "Job", style: "job", key: (job) => job.title, cell: (job) => h("b", format.capital(job.title.replace(/^the /, ""))) },
  { title: "State", key: (job) => urgency(stateOf(job)), cell: (job) => badge(stateOf(job)) },
  {
    title: "Progress",
    style: "wide",
    key: (job) => job.progress,
    cell: ({ progress, state, summary }) => [
      progress !== null && h("span.gauge", meter(progress, tone(state)), h("span", format.percent(state === "done" ? 1 : Math.min(progress, 0.99)))),
      h("p.faint", prose(summary)),
    ],
  },
  numberColumn("Time left", (job) => job.eta_ms, (ms) => (ms === null ? format.UNKNOWN : format.span(Math.max(ms, 1000)))),
  { title: "", style: "actions", cell: (job) => job.cancellable && action("Stop", () => cancelJob(job), job.title) },
];

/** @returns {Resource<Job[]>} */
const readJobs = () => readList("jobs");

/** @param {View} view */
export function jobsPage(view) {
  if (!identity()) return card("Jobs", null, empty("Log in with an API token to see the jobs."));
  const jobs = readJobs();
  if (!jobs.value) return card("Jobs", null, unread(jobs));
  return [listing(view, "Jobs", JOB_COLUMNS, jobs.value, (job) => `${job.title} ${job.state}`, "No job is running."), unread(jobs)];
}

/** Nothing is shown without a job. @param {View} view @param {(job: Job) => boolean} [isWanted] */
export function jobsCard(view, isWanted = () => true) {
  const [shown, toggle] = few(view, "jobs", readJobs().value?.filter(isWanted) ?? []);
  return shown.length > 0 && card("Jobs", toggle, table(JOB_COLUMNS, shown));
}

/** @param {NodeSettings} node @returns {Form} */
const drain = ({ name }) => ({
  title: `Drain ${name}`,
  text: "Every replica moves to another node while its volume stays in service. The node takes no new replicas until the job is stopped.",
  verb: "Drain",
  confirm: name,
  async submit() {
    await call("POST", path`nodes/${name}/drain`, {});
    return `Started the drain of ${name}.`;
  },
});

/** @param {NodeSettings} node */
const stopVerdict = ({ name, stop_risks: risks }) =>
  risks.length ? `Do not stop ${name} now: ${risks.join("; ")}.` : `${name} can be stopped now.`;

/** @param {NodeSettings} node @returns {Form} */
const toggleMaintenance = (node) => ({
  title: `${node.maintenance ? "End" : "Begin"} the maintenance of ${node.name}`,
  text: node.maintenance ? "If the node stays down, its replicas are rebuilt elsewhere."
    : `While it is down, its replicas are not rebuilt elsewhere. ${stopVerdict(node)}`,
  verb: node.maintenance ? "End maintenance" : "Begin maintenance",
  async submit() {
    const changed = await call("PUT", path`nodes/${node.name}/maintenance`, { enabled: !node.maintenance });
    return node.maintenance ? `Ended the maintenance of ${node.name}.` : `Began the maintenance. ${stopVerdict(changed)}`;
  },
});

/** @param {NodeSettings} node @returns {Form} */
const replaceDisk = ({ name }) => ({
  title: `Replace a disk of ${name}`,
  text: "A disk of an LVM pool is copied to the new device. If it is missing, its replicas are rebuilt there. The device must be empty.",
  fields: [
    { name: "disk", label: "Old disk", hint: "Its device, pool or serial number", required: true },
    { name: "device", label: "New device", hint: "/dev/sdg", required: true },
  ],
  verb: "Replace disk",
  confirm: name,
  async submit({ disk, device }) {
    const { complete } = await call("POST", path`nodes/${name}/replace-disk`, { disk, device });
    return complete ? `${device} has replaced ${disk}.` : `Started to replace ${disk}. A finding remains until that is complete.`;
  },
});

/** @param {string} name A storage node. */
export function nodeActions(name) {
  if (!mayChange()) return null;
  /** @type {NodeSettings | undefined} */
  const node = read(path`nodes/${name}`).value;
  return h("div.toolbar", node && [
    action(node.maintenance ? "End maintenance" : "Begin maintenance", () => toggleMaintenance(node)),
    !node.draining && action("Drain", () => drain(node)),
    action("Replace disk", () => replaceDisk(node)),
  ]);
}
