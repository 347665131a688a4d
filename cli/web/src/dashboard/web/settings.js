// The forms that change a volume's name, labels, settings, export and keys.

import { Problem, call, path } from "./api.js";
import * as parse from "./parse.js";
import { href } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */
/** @typedef {import("./dialog.js").Field} Field */

/** @param {string} [value] @returns {Field} */
export const protocolField = (value) => ({ name: "protocol", label: "Protocol", value, options: [["iscsi", "iSCSI"], ["nvme", "NVMe/TCP"]] });

/** @param {string} value @param {string} automatic The label of `auto`. @returns {Field} */
export const classField = (value, automatic) =>
  ({ name: "class", label: "Class of disks", value, options: [["auto", automatic], ["nvme", "NVMe"], ["ssd", "SSD"], ["hdd", "Hard disk"]] });

/** @param {string} label @param {string} [hint] @returns {Field} */
export const secretField = (label, hint) => ({ name: "secret", label, hint, type: "password", parse: (passphrase) => ({ passphrase }) });

/** @param {string} line */
function label(line) {
  const [, key, value] = /^\s*([^=\s]+)=(.*)$/.exec(line) ?? [];
  if (!key) throw new Problem(`"${line}" is not a label`, "write one KEY=VALUE on each line");
  return [key, value];
}

/** @param {Record<string, string>} labels @returns {Field} */
export const labelsField = (labels) => ({
  name: "labels",
  label: "Labels",
  type: "lines",
  hint: "One KEY=VALUE on each line",
  value: Object.entries(labels).map(([key, value]) => `${key}=${value}`).join("\n"),
  parse: (text) => Object.fromEntries(text.split("\n").filter((line) => line.trim()).map(label)),
});

/** Leaves out what is as it was, so that a form does not undo another admin's change. @param {object} values @param {any} known */
const changes = (values, known) => Object.fromEntries(Object.entries(values).filter(([key, value]) => value !== known[key]));

/** @param {VolumeSettings} volume @returns {Form} */
export const editLabels = ({ name, labels: known }) => ({
  title: `Labels of ${name}`,
  verb: "Save",
  fields: [labelsField(known)],
  async submit({ labels = {} }) {
    const remove_labels = Object.keys(known).filter((key) => !Object.hasOwn(labels, key));
    await call("PATCH", path`volumes/${name}`, { labels: changes(labels, known), remove_labels });
    return `Saved the labels of ${name}.`;
  },
});

/** @param {VolumeSettings} volume @returns {Form} */
export const editSettings = (volume) => ({
  title: `Settings of ${volume.name}`,
  text: "The volume stays in service.",
  verb: "Save",
  fields: [
    { name: "replicas", label: "Replicas per mirror", half: true, parse: parse.count, value: `${volume.replicas}` },
    { name: "min_in_sync", label: "In sync for writes", half: true, parse: parse.count, value: `${volume.min_in_sync}` },
    { name: "write_path", label: "Write path", half: true, value: volume.write_path, options: [["auto", "Automatic"], ["direct", "Direct"], ["relay", "Relay"]] },
    { name: "read_from", label: "Read from", half: true, value: volume.read_from, options: [["nearby", "Nearby replicas"], ["any", "Any replica"]] },
    { name: "node_timeout_ms", label: "Node timeout", parse: parse.duration, value: parse.durationText(volume.node_timeout_ms) },
    classField(volume.class, "Any"),
    { name: "read_only", label: "Read-only for every host", type: "checkbox", value: volume.read_only },
  ],
  async submit(values) {
    await call("PATCH", path`volumes/${volume.name}`, changes(values, volume));
    return `Saved the settings of ${volume.name}.`;
  },
});

/** @param {VolumeSettings} volume @returns {Form} */
export const rename = ({ name, encrypted }) => ({
  title: `Rename ${name}`,
  text: "Its IQN or NQN changes too. Disconnect its hosts first.",
  verb: "Rename",
  fields: [
    { name: "name", label: "New name", hint: "Letters, digits, . and -", required: true },
    ...(encrypted ? [secretField("Passphrase", "Without it, the volume is then locked")] : []),
  ],
  async submit(values) {
    await call("POST", path`volumes/${name}/rename`, values);
    location.hash = href("volumes", values.name);
    return `Renamed ${name} to ${values.name}.`;
  },
});

/** @param {VolumeSettings} volume @returns {Form} */
export const flatten = ({ name, origin }) => ({
  title: `Flatten ${name}`,
  text: `It stays in service, copies the blocks that it shares with ${origin}, and then no longer depends on it.`,
  verb: "Flatten",
  submit: async () => `Started ${(await call("POST", path`volumes/${name}/flatten`)).title}.`,
});

/** @param {VolumeSettings} volume @param {string[]} gateways @returns {Form} */
export const editExport = ({ name, gateway, partner, protocol }, gateways) => ({
  title: `Export ${name}`,
  text: "The protocol can change only while no host is connected.",
  verb: "Export",
  fields: [
    {
      name: "gateway",
      label: "Gateway",
      half: true,
      value: gateway ?? "",
      options: [...(gateway ? [] : [["", "The least used"]]), ...[...new Set([gateway ?? [], gateways].flat())].map((it) => [it, it])],
    },
    { ...protocolField(protocol), half: true },
    { name: "ha", label: "Also export it from a partner gateway", type: "checkbox", value: partner !== null },
  ],
  async submit(values) {
    await call("PUT", path`volumes/${name}/export`, changes(values, { gateway, protocol, ha: partner !== null }));
    return `Exported ${name}.`;
  },
});

/** @param {string} name @returns {Form} */
export const unexport = (name) => ({
  title: `Stop serving ${name}`,
  text: "This disconnects its hosts. The data stays.",
  verb: "Stop serving",
  confirm: name,
  async submit() {
    await call("DELETE", path`volumes/${name}/export`);
    return `Stopped serving ${name}.`;
  },
});

/** @param {string} name @returns {Form} */
export const unlock = (name) => ({
  title: `Unlock ${name}`,
  text: "Only the gateways on the dashboard's own host get the key.",
  verb: "Unlock",
  fields: [{ ...secretField("Passphrase"), required: true }],
  async submit(values) {
    await call("POST", path`volumes/${name}/unlock`, values);
    return `Unlocked ${name}.`;
  },
});

/** @param {string} name @returns {Form} */
export const lock = (name) => ({
  title: `Lock ${name}`,
  text: "The gateways on the dashboard's own host stop serving it, and wipe its key.",
  verb: "Lock",
  fields: [{ name: "force", label: "Cut off the hosts that are connected", type: "checkbox" }],
  async submit(values) {
    await call("POST", path`volumes/${name}/lock`, values);
    return `Locked ${name}.`;
  },
});
