// API tokens, and the forms that create, change and revoke them.

import { call, identity, path, readList } from "./api.js";
import { action, unread } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import * as parse from "./parse.js";
import { badge, card, empty, listing, numberColumn } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */

/** @returns {Form} */
const create = () => ({
  title: "Create an API token",
  text: "A viewer only reads, a provisioner manages its own volumes, and an admin may do everything.",
  verb: "Create",
  lasting: true,
  fields: [
    { name: "name", label: "Name", required: true, half: true },
    { name: "role", label: "Role", half: true, options: [["viewer", "Viewer"], ["provisioner", "Provisioner"], ["admin", "Admin"]] },
    { name: "quota_bytes", label: "Quota of a provisioner", hint: "None; or such as 2T", half: true, parse: parse.size },
    { name: "ttl_ms", label: "Valid for", hint: "Ever; or such as 90d", half: true, parse: parse.duration },
  ],
  submit: async (values) => `Store the secret of ${values.name} now, because it cannot be shown again: \`${(await call("POST", "tokens", values)).secret}\``,
});

const LIMITS = /** @type {const} */ ([
  { name: "quota_bytes", label: "Size of its volumes", hint: "No quota", parse: parse.bytes, show: parse.bytesText },
  { name: "pool_quota_bytes", label: "Space in the pools", hint: "16 times the size", parse: parse.bytes, show: parse.bytesText },
  { name: "backup_quota_bytes", label: "Space of its backups", hint: "64 times the size", parse: parse.bytes, show: parse.bytesText },
  { name: "max_lock_ms", label: "Longest snapshot lock", hint: "Any; 0s forbids locks", parse: parse.duration, show: parse.durationText },
]);

/** @param {ApiToken} token @returns {Form} */
const editLimits = (token) => ({
  title: `Limits of ${token.name}`,
  text: "A quota below the current use only prevents growth.",
  verb: "Save",
  fields: LIMITS.map((limit) => {
    const value = token[limit.name];
    return { ...limit, half: true, value: value !== null && (value === 0 && limit.show === parse.bytesText ? "0" : limit.show(value)) };
  }),
  async submit(values) {
    // An unchanged limit is left out, so that a default goes on following the quota.
    const changed = LIMITS.map(({ name }) => name).filter((name) => (values[name] ?? null) !== token[name]);
    const defaults = changed.filter((name) => values[name] === undefined).map((name) => name.replace(/_(bytes|ms)$/, ""));
    await call("PATCH", path`tokens/${token.name}`, { ...Object.fromEntries(changed.map((name) => [name, values[name]])), defaults });
    return `Saved the limits of ${token.name}.`;
  },
});

/** @param {ApiToken} token @returns {Form} */
const give = ({ name }) => ({
  title: `Give a volume to ${name}`,
  text: "The volume keeps its access list, and counts towards this token's quota.",
  verb: "Give",
  fields: [{ name: "volume", label: "Volume", required: true }],
  async submit({ volume }) {
    await call("PUT", path`volumes/${volume}/owner`, { token: name });
    return `Volume ${volume} belongs to ${name}.`;
  },
});

/** @param {ApiToken} token @returns {Form} */
const replaceSecret = ({ name, role }) => ({
  title: `New secret for ${name}`,
  text: "The old secret stops working at once. The token keeps its volumes and limits, and its lifetime starts again.",
  verb: "Replace",
  confirm: name,
  lasting: true,
  async submit() {
    const { secret } = await call("POST", "tokens", { name, role, replace: true });
    return `Store the secret of ${name} now, because it cannot be shown again: \`${secret}\``;
  },
});

/** @param {ApiToken} token @returns {Form} */
const revoke = ({ name }) => ({
  title: `Revoke ${name}`,
  text: "Its secret stops working at once. Its volumes stay in service.",
  verb: "Revoke",
  confirm: name,
  async submit() {
    await call("DELETE", path`tokens/${name}`);
    return `Revoked token ${name}.`;
  },
});

/** @param {ApiToken} token */
const isProvisioner = (token) => token.role === "provisioner";

/** @type {import("./widgets.js").Column<ApiToken>[]} */
const COLUMNS = [
  { title: "Token", key: (token) => token.name, cell: (token) => h("b.name", token.name) },
  { title: "Role", key: (token) => token.role, cell: (token) => format.capital(token.role) },
  { title: "State", key: (token) => token.state, cell: (token) => badge(token.state) },
  { title: "Expires", key: (token) => token.expires_unix_ms, cell: ({ expires_unix_ms: end }) => (end === null ? "Never" : new Date(end).toLocaleDateString("en", { dateStyle: "medium" })) },
  numberColumn("Volumes", (token) => (isProvisioner(token) ? token.volumes.length : null), format.count),
  numberColumn("Used", (token) => (isProvisioner(token) ? token.used_bytes : null), format.bytes),
  numberColumn("Quota", (token) => token.quota_bytes, format.bytes),
  numberColumn("In the pools", (token) => (isProvisioner(token) ? token.pool_used_bytes : null), format.bytes),
  {
    title: "",
    style: "actions",
    cell: (token) => token.state !== "revoked" && [
      isProvisioner(token) && [action("Edit limits", () => editLimits(token), token.name), action("Give volume", () => give(token), token.name)],
      action("New secret", () => replaceSecret(token), token.name),
      action("Revoke", () => revoke(token), token.name),
    ],
  },
];

/** @param {View} view */
export function tokensPage(view) {
  if (!identity()) return card("API tokens", null, empty("Log in with an API token to see the tokens."));
  /** @type {Resource<ApiToken[]>} */
  const tokens = readList("tokens");
  if (!tokens.value) return card("API tokens", null, unread(tokens));
  const words = (/** @type {ApiToken} */ token) => `${token.name} ${token.role} ${token.state}`;
  return [listing(view, "API tokens", COLUMNS, tokens.value, words, "There are no tokens.", action("Create token", create)), unread(tokens)];
}
