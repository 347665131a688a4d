// The forms that create, change and delete a volume.

import { Problem, call, path } from "./api.js";
import * as format from "./format.js";
import * as parse from "./parse.js";
import { classField, protocolField, secretField } from "./settings.js";
import { href } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */
/** @typedef {import("./dialog.js").Field} Field */

/** @type {Field} */
export const NEW_NAME = { name: "name", label: "Name of the new volume", hint: "Letters, digits, . and -", required: true };

/** @type {Field} */
export const NEW_SIZE = { name: "size_bytes", label: "Size", hint: "Such as 75G or 1.5T", required: true, parse: parse.size };

/** Opens the page of a new volume. @param {{name: string}} volume */
export function showCreated({ name }) {
  location.hash = href("volumes", name);
  return `Created volume ${name}.`;
}

/** @returns {Form} */
export const createVolume = () => ({
  title: "Create a volume",
  verb: "Create",
  fields: [
    NEW_NAME,
    NEW_SIZE,
    { name: "replicas", label: "Replicas per mirror", hint: "3", half: true, parse: parse.count },
    { name: "stripes", label: "Mirrors in the stripe", hint: "One per disk, up to 5", half: true, parse: parse.count },
    { ...secretField("Passphrase", "Not encrypted"), half: true },
    { name: "repeated", label: "Repeat it", type: "password", half: true },
    { ...protocolField(), half: true },
    { ...classField("auto", "The fastest with room"), half: true },
    { name: "ha", label: "Also export it from a partner gateway", type: "checkbox" },
  ],
  async submit({ repeated, ...values }) {
    if (values.secret?.passphrase !== repeated) throw new Problem("the passphrases differ", "type the same one in both fields");
    return showCreated(await call("POST", "volumes", values));
  },
});

/** @param {Volume} volume @returns {Form} */
export const resizeVolume = ({ name, size }) => ({
  title: `Resize ${name}`,
  text: `The volume has ${format.bytes(size)}, and stays in service. It can never shrink again.`,
  verb: "Resize",
  fields: [{ name: "size_bytes", label: "New size", hint: `More than ${parse.bytesText(size)}`, required: true, parse: parse.size }],
  submit: async (values) => `Volume ${name} now has ${format.bytes((await call("PATCH", path`volumes/${name}`, values)).size_bytes)}.`,
});

/** @param {Volume} volume @returns {Form} */
export const deleteVolume = ({ name, snapshots }) => ({
  title: `Delete ${name}`,
  text: "Unless the cluster's trash keeps the volume, this destroys its data on every replica, and cannot be undone.",
  verb: "Delete",
  confirm: name,
  fields: snapshots.count ? [{ name: "all", label: `Also delete its ${format.plural(snapshots.count, "snapshot")}`, type: "checkbox", required: true }] : [],
  async submit({ all = false }) {
    await call("DELETE", path`volumes/${name}?with_snapshots=${all}`);
    location.hash = "#/volumes";
    return `Deleted volume ${name}.`;
  },
});

const LIMITS = [
  { name: "iops", label: "IOPS", parse: parse.count, show: String },
  { name: "bandwidth", label: "Bytes per second", parse: parse.rate, show: parse.bytesText },
  { name: "read_iops", label: "Read IOPS", parse: parse.count, show: String },
  { name: "read_bandwidth", label: "Bytes read per second", parse: parse.rate, show: parse.bytesText },
  { name: "write_iops", label: "Write IOPS", parse: parse.count, show: String },
  { name: "write_bandwidth", label: "Bytes written per second", parse: parse.rate, show: parse.bytesText },
  { name: "burst_ms", label: "Burst at twice the limits", parse: parse.duration, show: parse.durationText },
];

/** @param {VolumeSettings} volume @returns {Form} */
export const editLimits = ({ name, limits }) => ({
  title: `Limits of ${name}`,
  text: "Write bytes as in 100MiB, and the burst as in 30s. An empty field is no limit.",
  verb: "Save",
  fields: LIMITS.map((limit) => ({ ...limit, half: true, hint: "None", value: limits[limit.name] > 0 && limit.show(limits[limit.name]) })),
  async submit(values) {
    // Unchanged limits are left out, so that the form does not undo another admin's change.
    const changed = Object.entries(values).map(([key, value]) => [key, value ?? 0]).filter(([key, value]) => value !== limits[key]);
    await call("PATCH", path`volumes/${name}`, { limits: Object.fromEntries(changed) });
    return `Saved the limits of ${name}.`;
  },
});
