// Notifiers, and the forms that add, test and remove them.

import { call, identity, path, readList } from "./api.js";
import { action, unread } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import * as parse from "./parse.js";
import { card, empty, listing, numberColumn } from "./widgets.js";

/** @typedef {import("./dialog.js").Form} Form */
/** @typedef {{name: string, kind: string, target: string, format: string, heartbeat_ms: number | null, open: string[], failure: string | null}} Notifier */

/** @returns {Form} */
const add = () => ({
  title: "Add a webhook",
  text: "It is called when a problem or a warning appears, and when it clears. Only the URL's host is shown afterwards.",
  verb: "Add",
  fields: [
    { name: "name", label: "Name", required: true, half: true },
    { name: "format", label: "Format", half: true, options: [["json", "JSON"], ["slack", "Slack"], ["ntfy", "ntfy"]] },
    { name: "webhook", label: "URL", type: "password", required: true },
    { name: "delay_ms", label: "Report after", hint: "20s", half: true, parse: parse.duration },
    { name: "heartbeat_ms", label: "Heartbeat every", hint: "Never; or such as 5m", half: true, parse: parse.duration },
  ],
  async submit(values) {
    await call("POST", "notifiers", values);
    return `Added notifier ${values.name}.`;
  },
});

/** @param {Notifier} notifier @returns {Form} */
const test = ({ name }) => ({
  title: `Test ${name}`,
  text: "The cluster sends one test message, and waits for the receiver.",
  verb: "Send",
  async submit() {
    await call("POST", path`notifiers/${name}/test`);
    return `Notifier ${name} delivered a test message.`;
  },
});

/** @param {Notifier} notifier @returns {Form} */
const remove = ({ name }) => ({
  title: `Remove ${name}`,
  text: "Its receiver gets no further messages.",
  verb: "Remove",
  confirm: name,
  async submit() {
    await call("DELETE", path`notifiers/${name}`);
    return `Removed notifier ${name}.`;
  },
});

/** @type {import("./widgets.js").Column<Notifier>[]} */
const COLUMNS = [
  { title: "Notifier", key: (it) => it.name, cell: (it) => h("b.name", it.name) },
  { title: "Target", key: (it) => it.target, cell: (it) => (it.kind === "command" ? `A command on ${it.target}` : `${it.target} (${it.format})`) },
  { title: "Heartbeat", key: (it) => it.heartbeat_ms, cell: (it) => (it.heartbeat_ms === null ? "None" : parse.durationText(it.heartbeat_ms)) },
  numberColumn("Open faults", (it) => it.open.length, format.count),
  { title: "State", key: (it) => it.failure, cell: (it) => it.failure ?? "OK" },
  { title: "", style: "actions", cell: (it) => [action("Test", () => test(it), it.name), action("Remove", () => remove(it), it.name)] },
];

/** @param {View} view */
export function notifiersPage(view) {
  if (!identity()) return card("Notifiers", null, empty("Log in with an API token to see the notifiers."));
  /** @type {Resource<Notifier[]>} */
  const notifiers = readList("notifiers");
  if (!notifiers.value) return card("Notifiers", null, unread(notifiers));
  const words = (/** @type {Notifier} */ it) => `${it.name} ${it.kind} ${it.target}`;
  return [listing(view, "Notifiers", COLUMNS, notifiers.value, words, "There are no notifiers.", action("Add webhook", add)), unread(notifiers)];
}
