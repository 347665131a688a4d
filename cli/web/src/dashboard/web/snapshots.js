// A volume's snapshots: their timeline, their schedule, and the forms that use them.

import { few } from "./activity.js";
import { call, identity, path, read, readList } from "./api.js";
import { action, unread } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { NEW_NAME, showCreated } from "./forms.js";
import * as parse from "./parse.js";
import { repositoryField } from "./standbys.js";
import { badge, card, empty, fact, link, table } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */

const KEEP_RULES = /** @type {const} */ ([
  ["keep_last", "newest"], ["keep_hourly", "hourly"], ["keep_daily", "daily"], ["keep_weekly", "weekly"],
]);

/** @type {import("./dialog.js").Field} */
const LOCK = { name: "keep_until_unix_ms", label: "Lock it for", hint: "Such as 12h or 30d", parse: (text) => Date.now() + parse.duration(text) };

/** @param {ListedSnapshot} snapshot @returns {Form} */
const lock = ({ volume, name }) => ({
  title: `Lock ${volume}@${name}`,
  text: "Until then, nobody can delete the snapshot or its volume. A lock can only be extended.",
  verb: "Lock",
  confirm: name,
  fields: [{ ...LOCK, required: true }],
  async submit(values) {
    await call("PUT", path`volumes/${volume}/snapshots/${name}/lock`, values);
    return `Locked ${volume}@${name} until ${format.moment(values.keep_until_unix_ms)}.`;
  },
});

/** @param {string} volume @returns {Form} */
const takeSnapshot = (volume) => ({
  title: `Take a snapshot of ${volume}`,
  text: "It holds what a power cut would have left. For clean file systems, run `cluster create-snapshot --freeze` on the host.",
  verb: "Take snapshot",
  fields: [{ name: "name", label: "Name", hint: "snap-YYYYMMDD-HHMMSS" }, { ...LOCK, hint: "No lock; or such as 30d" }],
  submit: async (values) => `Took snapshot ${volume}@${(await call("POST", path`volumes/${volume}/snapshots`, values)).name}.`,
});

/** @param {ListedSnapshot} snapshot @returns {Form} */
const clone = ({ volume, name }) => ({
  title: `Clone ${volume}@${name}`,
  text: "The clone is writable at once. It does not inherit the access list.",
  verb: "Clone",
  fields: [NEW_NAME],
  submit: async (values) => showCreated(await call("POST", path`volumes/${volume}/snapshots/${name}/clones`, values)),
});

/** @param {ListedSnapshot} snapshot @returns {Form} */
const rollBack = ({ volume, name, created_unix_ms }) => ({
  title: `Roll ${volume} back to ${name}`,
  text: `The volume returns to its contents of ${format.moment(created_unix_ms)}, and its current state becomes a snapshot. Disconnect its initiators first.`,
  verb: "Roll back",
  confirm: volume,
  async submit() {
    const { saved_as } = await call("POST", path`volumes/${volume}/rollback`, { snapshot: name });
    return `Rolled ${volume} back to ${name}. Its previous state is ${saved_as}.`;
  },
});

/** @param {ListedSnapshot} snapshot @returns {Form} */
const deleteSnapshot = ({ volume, name }) => ({
  title: `Delete ${volume}@${name}`,
  text: "This cannot be undone. Its clones keep the blocks that they need.",
  verb: "Delete",
  confirm: name,
  async submit() {
    await call("DELETE", path`volumes/${volume}/snapshots/${name}`);
    return `Deleted snapshot ${volume}@${name}.`;
  },
});

/** @param {string} volume @param {Schedule} [schedule] @param {string[]} [others] The rest of its group. @returns {Form} */
export const editSchedule = (volume, schedule, others = schedule?.together_with ?? []) => ({
  title: `Schedule of ${volume}`,
  text: "A scheduled snapshot or backup stays if any rule keeps it, and is deleted otherwise."
    + (others.length ? ` The change also applies to ${others.join(", ")}.` : ""),
  verb: "Save",
  fields: [
    { name: "every_ms", label: "Interval", hint: "Such as 15m, 1h or 1d", required: true, parse: parse.duration, value: schedule && parse.durationText(schedule.every_ms) },
    ...KEEP_RULES.map(([name, kind]) => ({ name, label: `Keep ${kind}`, hint: "0", half: true, parse: parse.count, value: `${schedule?.[name] || ""}` })),
    { ...repositoryField(schedule?.backup_to ?? "", "No backups"), name: "backup_to", label: "Back up to repository", half: true },
    { name: "backup_limit", label: "Bytes per second to it", hint: "No limit", half: true, parse: parse.rate, value: schedule?.backup_limit ? parse.bytesText(schedule.backup_limit) : "" },
    { name: "makesRoom", label: "Delete the oldest when space runs out", type: "checkbox", value: schedule?.when_full === "delete-oldest" },
  ],
  async submit({ makesRoom, ...values }) {
    const body = { ...values, when_full: makesRoom ? "delete-oldest" : "refuse", together_with: others };
    await call("PUT", path`volumes/${volume}/schedule`, body);
    return `Saved the schedule of ${volume}.`;
  },
});

/** @param {string} volume @returns {Form} */
const removeSchedule = (volume) => ({
  title: `Remove the schedule of ${volume}`,
  text: "Its snapshots and backups remain.",
  verb: "Remove",
  async submit() {
    await call("DELETE", path`volumes/${volume}/schedule`);
    return `Removed the schedule of ${volume}.`;
  },
});

/** @param {ListedSnapshot[]} snapshots The oldest comes first. @param {number} nowMs */
function timeline(snapshots, nowMs) {
  const startMs = snapshots[0].created_unix_ms;
  const spanMs = Math.max(...snapshots.map((snapshot) => snapshot.created_unix_ms), nowMs, startMs + 1) - startMs;
  const marks = snapshots.map(({ name, created_unix_ms: unixMs, damaged, scheduled }) =>
    h(`i.${damaged ? "bad" : scheduled ? "idle" : "busy"}`,
      { title: `${name}, ${format.moment(unixMs)}`, style: `left: ${((100 * (unixMs - startMs)) / spanMs).toFixed(1)}%` }));
  return h("div.timeline", { "role": "img", "aria-label": `${format.plural(snapshots.length, "snapshot")} since ${format.moment(startMs)}` },
    h("div.axis", marks), h("div.x", h("span", format.moment(startMs)), h("span", "Now")));
}

/** @param {number} nowMs @returns {import("./widgets.js").Column<ListedSnapshot>[]} */
function columns(nowMs) {
  /** @param {ListedSnapshot} row */
  const isLocked = (row) => (row.keep_until_unix_ms ?? 0) > nowMs;
  return [
    { title: "Snapshot", cell: (row) => h("b.name", { title: row.name }, row.name) },
    { title: "Taken", cell: (row) => format.moment(row.created_unix_ms) },
    { title: "Size", cell: (row) => format.bytes(row.size_bytes) },
    {
      title: "Notes",
      style: "wide",
      cell: (row) => h("div.aside",
        row.damaged && badge("damaged"), row.pending && badge("creating"), row.scheduled && h("span", "Scheduled"),
        isLocked(row) && h("span", `Locked until ${new Date(row.keep_until_unix_ms ?? 0).toLocaleString("en", { dateStyle: "medium", timeStyle: "short" })}`),
        row.clones.length > 0 && ["Clones:", row.clones.map((name) => link("volumes", name))]),
    },
    {
      title: "",
      style: "actions",
      cell: (row) => !row.pending && [
        action("Clone", () => clone(row), row.name),
        action("Roll back", () => rollBack(row), `to ${row.name}`),
        action(isLocked(row) ? "Extend lock" : "Lock", () => lock(row), row.name),
        !isLocked(row) && action("Delete", () => deleteSnapshot(row), row.name),
      ],
    },
  ];
}

/** @param {View} view @param {string} volume */
function snapshotList(view, volume) {
  /** @type {Resource<ListedSnapshot[]>} */
  const listed = readList(path`volumes/${volume}/snapshots`);
  const [shown, toggle] = few(view, "snapshots", [...(listed.value ?? [])].reverse());
  const nowMs = view.snapshot.unix_ms;
  return [
    unread(listed),
    listed.value && (shown.length ? [timeline(listed.value, nowMs), table(columns(nowMs), shown)] : empty("The volume has no snapshots.")),
    toggle && h("p.more", toggle),
  ];
}

/** Without a token the card has only totals, and is left out if there are none. @param {View} view @param {Volume} volume */
export function snapshotCard(view, { name, state, snapshots: { count, damaged, bytes, origin, schedule } }) {
  const isListed = identity() !== null && state !== "kept-for-clones";
  const hasTotals = count > 0 || Boolean(bytes) || origin !== null || schedule !== null;
  if (!isListed && !hasTotals) return null;
  /** @type {Schedule | undefined} */
  const rules = schedule && isListed ? read(path`volumes/${name}/schedule`).value : undefined;
  const buttons = isListed && [
    action("Take snapshot", () => takeSnapshot(name)),
    (!schedule || rules) && action(schedule ? "Edit schedule" : "Add schedule", () => editSchedule(name, rules)),
    schedule && action("Remove schedule", () => removeSchedule(name)),
  ];
  return card("Snapshots", buttons,
    hasTotals && h("dl.facts",
      fact("Snapshots", damaged > 0 ? `${format.count(count)}, ${format.count(damaged)} damaged` : format.count(count)),
      fact("Space of one copy", format.bytes(bytes)),
      origin !== null && fact("Clone of", link("volumes", origin)),
      schedule && fact("Schedule", `Every ${parse.durationText(schedule.every_ms)}`),
      rules && fact("Keeps", KEEP_RULES.filter(([rule]) => rules[rule]).map(([rule, kind]) => `${rules[rule]} ${kind}`).join(", ")),
      rules?.backup_to && fact("Backs up to", link("backups", rules.backup_to)),
      schedule && fact("Last scheduled", schedule.last_unix_ms === null ? format.UNKNOWN : format.moment(schedule.last_unix_ms))),
    isListed && snapshotList(view, name));
}
