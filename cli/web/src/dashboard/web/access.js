// How hosts reach a volume: the command that connects one, and the access list.

import { few } from "./activity.js";
import { Problem, call, path, read } from "./api.js";
import { action, unread } from "./dialog.js";
import { h } from "./dom.js";
import * as parse from "./parse.js";
import { editExport, unexport } from "./settings.js";
import { card, empty, fact, table } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */

/** @param {View} view @param {VolumeSettings} [settings] */
export function exportButtons(view, settings) {
  const gateways = view.snapshot.members.filter((member) => member.role === "gateway").map((member) => member.name);
  return settings && [
    action(settings.gateway === null ? "Export" : "Edit export", () => editExport(settings, gateways)),
    settings.gateway !== null && action("Stop serving", () => unexport(settings.name)),
  ];
}

/** @param {View} view @param {string} volume @param {VolumeSettings} [settings] */
export function connectionCard(view, volume, settings) {
  /** @type {Resource<Connection>} */
  const connection = read(path`volumes/${volume}/connection`);
  const { value } = connection;
  return card("Connect", exportButtons(view, settings), unread(connection), value && (value.portals.length === 0
    ? empty(`The volume is not exported. \`cluster export-volume ${volume}\` exports it.`)
    : h("dl.facts",
      fact("On a Linux host", h("code", value.command)),
      value.nqn === null ? fact("iSCSI target", h("code", value.iqn)) : fact("NVMe/TCP subsystem", h("code", value.nqn)),
      fact("Portals", value.portals.map((portal) => [h("code", { title: `${portal.gateway}, ${portal.role}` }, portal.address), " "])),
      value.url !== null && fact("For qemu and libiscsi", h("code", value.url)))));
}

/** @param {string} kind @param {string} [user] @param {string} [secret] */
function credentials(kind, user, secret) {
  if (!user !== !secret) throw new Problem(`${kind} needs both a user and a secret`, "fill in both fields, or clear both");
  return user && { user, secret };
}

/** @param {boolean} isNvme @param {AccessEntry} [entry] @returns {import("./dialog.js").Field[]} */
const secretFields = (isNvme, entry) => (isNvme ? [
  { name: "host_secret", label: "Host's DH-HMAC-CHAP key", hint: "None", type: "password", half: true },
  { name: "controller_secret", label: "Controller's key", hint: "None", type: "password", half: true },
] : [
  { name: "user", label: "CHAP user", hint: "None", half: true, value: entry?.chap_user ?? "" },
  { name: "secret", label: "CHAP secret", type: "password", half: true },
  { name: "mutualUser", label: "Target's user for mutual CHAP", hint: "None", half: true, value: entry?.mutual_chap_user ?? "" },
  { name: "mutualSecret", label: "Target's secret", type: "password", half: true },
]);

/** @param {string} volume @param {AccessList} list @param {boolean} isNvme @param {AccessEntry} [entry] The entry to replace. @returns {Form} */
const allow = (volume, list, isNvme, entry) => ({
  title: entry ? `Access of ${entry.initiator}` : `Allow an initiator on ${volume}`,
  text: !list.restricted ? "From now on, only listed initiators can use the volume. The sessions of all others end."
    : entry?.chap_user ? "Secrets cannot be read back, so enter them again." : undefined,
  verb: "Save",
  fields: [
    ...(entry ? [] : [{ name: "initiator", label: "Initiator", hint: `Its ${isNvme ? "host NQN" : "IQN"}, or * for all others`, required: true }]),
    { name: "networks", label: "Only from these networks", hint: "Any; or such as 10.0.0.0/24, 10.0.1.7", value: entry?.networks.join(", "), parse: parse.list },
    ...secretFields(isNvme, entry),
    { name: "read_only", label: "Read-only", type: "checkbox", value: entry?.read_only },
  ],
  async submit({ initiator = entry?.initiator ?? "", networks, read_only, user, secret, mutualUser, mutualSecret, ...keys }) {
    if (keys.controller_secret && !keys.host_secret) throw new Problem("the controller's key needs the host's key", "fill in both fields, or clear both");
    const [chap, mutual_chap] = [credentials("CHAP", user, secret), credentials("mutual CHAP", mutualUser, mutualSecret)];
    await call("PUT", path`volumes/${volume}/access/${initiator}`, { networks, read_only, chap, mutual_chap, dhchap: keys.host_secret && keys });
    return `Allowed ${initiator} on ${volume}.`;
  },
});

/** @param {string} volume @param {AccessEntry} entry @returns {Form} */
const revoke = (volume, { initiator }) => ({
  title: `Revoke ${initiator}`,
  text: `Its sessions on ${volume} end, and a host that still uses the disk gets I/O errors.`,
  verb: "Revoke",
  confirm: volume,
  async submit() {
    await call("DELETE", path`volumes/${volume}/access/${initiator}`);
    return `Revoked ${initiator} on ${volume}.`;
  },
});

/** @param {View} view @param {string} volume @param {boolean} isNvme */
export function accessCard(view, volume, isNvme) {
  /** @type {Resource<AccessList>} */
  const access = read(path`volumes/${volume}/access`);
  const list = access.value;
  if (!list) return card("Access list", null, unread(access));
  /** @type {import("./widgets.js").Column<AccessEntry>[]} */
  const columns = [
    { title: "Initiator", style: "wide", cell: (row) => h("bdi.iqn", row.initiator) },
    { title: "Networks", cell: (row) => row.networks.join(", ") || "Any" },
    { title: "Access", cell: (row) => (row.read_only ? "Read-only" : "Read-write") },
    { title: "CHAP", cell: (row) => (row.chap_user ? [h("bdi", row.chap_user), row.mutual_chap_user && ", mutual"] : "None") },
    {
      title: "",
      style: "actions",
      cell: (row) => [action("Edit", () => allow(volume, list, isNvme, row), row.initiator), action("Revoke", () => revoke(volume, row), row.initiator)],
    },
  ];
  const [shown, toggle] = few(view, "access", list.initiators);
  return card("Access list", [toggle, action("Allow initiator", () => allow(volume, list, isNvme))], unread(access),
    shown.length ? table(columns, shown) : empty(list.restricted ? "No initiator may log in." : "Any initiator may log in."));
}
