// NFS shares: their list, the card on a share's volume, and their forms.

import { exportButtons } from "./access.js";
import { call, path } from "./api.js";
import { action } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { NEW_NAME, NEW_SIZE } from "./forms.js";
import * as parse from "./parse.js";
import { classField } from "./settings.js";
import { badge, card, fact, fullness, gauge, href, link, listing, numberColumn, prose, urgency } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */
/** @typedef {Share & {name: string, gateway: string | null}} Row */

const NFS_PORT = 2049;
const NO_SHARES = "There are no shares. `cluster create-share NAME --size SIZE --floating-ip ADDR/PREFIX --allow NETWORK` creates one.";

/** @param {Share} [share] @returns {import("./dialog.js").Field[]} */
const accessFields = (share) => [
  { name: "allow", label: "Networks that may mount it", type: "lines", hint: "None; or such as 10.0.0.0/24, 10.0.1.7", value: share?.allow.join("\n"), parse: parse.list },
  { name: "trust_root", label: "A client's root keeps its rights", type: "checkbox", value: share?.trust_root },
];

/** @returns {Form} */
const createShare = () => ({
  title: "Create a share",
  text: "Clients mount the floating address, which must be unused and on the gateways' network. NFS traffic is not encrypted.",
  verb: "Create",
  fields: [
    { ...NEW_NAME, label: "Name of the new share" },
    NEW_SIZE,
    { name: "floating_ip", label: "Floating address", hint: "Such as 10.0.0.50/24, or none", required: true },
    { name: "replicas", label: "Replicas per mirror", hint: "3", half: true, parse: parse.count },
    { ...classField("auto", "The fastest with room"), half: true },
    ...accessFields(),
    { name: "ha", label: "A partner gateway takes over after a failure", type: "checkbox", value: true },
  ],
  async submit({ floating_ip, allow, trust_root, ...values }) {
    const { name } = await call("POST", "volumes", { ...values, share: { floating_ip, allow, trust_root } });
    location.hash = href("volumes", name);
    return `Created share ${name}. Clients can mount it once it is served.`;
  },
});

/** @param {Row} share @returns {Form} */
const editNetworks = (share) => ({
  title: `Networks of ${share.name}`,
  text: "A client outside these networks gets errors, even if it has mounted the share. An empty list admits no client.",
  verb: "Save",
  fields: accessFields(share),
  async submit(values) {
    /** @type {string[]} */
    const wanted = values.allow ?? [];
    // Only the differences are sent, so that the form does not undo another admin's change.
    await call("PATCH", path`volumes/${share.name}/share`, {
      allow: wanted.filter((network) => !share.allow.includes(network)),
      revoke: share.allow.filter((network) => !wanted.includes(network)),
      trust_root: values.trust_root === share.trust_root ? undefined : values.trust_root,
    });
    return `Saved the networks of ${share.name}.`;
  },
});

/** @param {Row} share */
const editButton = (share) => action("Edit networks", () => editNetworks(share), `of ${share.name}`);

/** @param {Row} share */
function mountCommand({ name, addresses: [address], port }) {
  if (!address) return format.UNKNOWN;
  const options = port === NFS_PORT ? "" : `-o port=${port} `;
  return h("code", `mount -t nfs4 ${options}${address.replace(/:\d+$/, "")}:/ /mnt/${name}`);
}

/** @param {Share} share */
function usage({ used_bytes, size_bytes }) {
  if (used_bytes === null || !size_bytes) return format.UNKNOWN;
  const used = used_bytes / size_bytes;
  return [h("span.faint.beside", `${format.bytes(used_bytes)} of ${format.bytes(size_bytes)}`), gauge(used, fullness(used))];
}

/** @type {import("./widgets.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Share", key: (share) => share.name, cell: (share) => link("volumes", share.name) },
  { title: "State", key: (share) => urgency(share.state), cell: (share) => h("span", { title: share.reason ?? undefined }, badge(share.state)) },
  { title: "Owner", key: (share) => share.gateway ?? "", cell: (share) => (share.gateway ? link("nodes", share.gateway) : format.UNKNOWN) },
  { title: "Mount command", style: "wide", cell: mountCommand },
  numberColumn("Networks", (share) => share.allow.length, format.count),
  numberColumn("Clients", (share) => share.clients, format.count),
  { title: "Used", style: "number", key: (share) => share.used_bytes, cell: usage },
  { title: "", style: "actions", cell: editButton },
];

/** @param {Volume} volume @returns {Row | null} */
const rowOf = ({ name, gateway, share }) => share && { ...share, name, gateway };

/** @param {View} view */
export const sharesPage = (view) =>
  listing(view, "Shares", COLUMNS, view.snapshot.volumes.flatMap((volume) => rowOf(volume) ?? []),
    (share) => `${share.name} ${share.state} ${share.gateway ?? ""} ${share.addresses.join(" ")}`, NO_SHARES, action("Create share", createShare));

/** Null unless the volume is a share. @param {View} view @param {Volume} volume @param {VolumeSettings} [settings] */
export function shareCard(view, volume, settings) {
  const share = rowOf(volume);
  return share && card("Share", [editButton(share), exportButtons(view, settings)],
    share.reason !== null && h("div.problem.bad.tinted", h("p", prose(format.capital(share.reason)))),
    h("dl.facts",
      fact("State", badge(share.state)),
      fact("On a Linux host", mountCommand(share)),
      fact("Networks", share.allow.join(", ") || "None, so no client may mount it"),
      fact("Read-only", share.read_only ? "For every client" : share.allow_read_only.join(", ") || "No"),
      fact("Root", share.trust_root ? "Trusted" : "Squashed"),
      fact("Clients", format.count(share.clients)),
      fact("Used", usage(share))));
}
