// The buttons that change the cluster, and the modal form that each of them opens.

import { Problem, expireResources, identity } from "./api.js";
import { h, onClick } from "./dom.js";
import * as format from "./format.js";
import { prose } from "./widgets.js";

const MESSAGE_MS = 8000;

/**
 * @typedef {object} Field
 * @property {string} name The key of its value. An empty field has no value, and a checkbox has a boolean.
 * @property {string} label
 * @property {"text" | "password" | "checkbox" | "lines"} [type]
 * @property {string[][]} [options] The only choices, each as its value and its label.
 * @property {string | boolean} [value]
 * @property {string} [hint] The placeholder: an example, or what an empty field means.
 * @property {boolean} [required]
 * @property {boolean} [half] It shares its row with the next field.
 * @property {(text: string) => unknown} [parse]
 */

/**
 * @typedef {object} Form
 * @property {string} title
 * @property {string} [text] The consequences.
 * @property {Field[]} [fields]
 * @property {string} [confirm] The name that must be typed, for a destructive action.
 * @property {string} verb
 * @property {(values: Record<string, any>) => Promise<string>} submit Returns the message for its success.
 * @property {boolean} [lasting] That message stays until it is dismissed.
 */

export const mayChange = () => identity()?.role === "admin";

/** A button that only an admin sees. @param {string} label @param {() => Form} form @param {string} [subject] For screen readers. */
export const action = (label, form, subject) =>
  mayChange() && onClick(h("button", { "type": "button", "aria-label": subject ? `${label} ${subject}` : label }, label), () => openForm(form()));

/** @param {unknown} error @returns {Child} */
export const explain = (error) => [
  h("p", prose(error instanceof Error ? error.message : String(error))),
  error instanceof Problem && error.next && h("p", h("b", "Next: "), prose(error.next)),
];

/** Takes the place of a resource that is not known yet, or warns that it is out of date. @param {Resource<unknown>} resource */
export const unread = ({ value, problem }) =>
  problem ? h("div.problem.warn.tinted", explain(problem)) : value === undefined && h("p.empty", "Loading…");

/** @param {Field} field */
function control({ name, type = "text", value, hint, required, options }) {
  if (options) return h("select", { name }, options.map(([choice, label]) => h("option", { selected: choice === value && "selected" }, label)));
  const shared = { name, placeholder: hint, required: required && "required", spellcheck: "false", autocapitalize: "off" };
  if (type === "lines") return h("textarea", { ...shared, rows: 4 }, typeof value === "string" && value);
  const state = type === "checkbox" ? { checked: value === true && "checked" } : { value: typeof value === "string" && value };
  return h("input", { ...shared, type, ...state, autocomplete: type === "password" ? "new-password" : "off" });
}

/** @param {Field} field */
const row = (field) => (field.type === "checkbox"
  ? h("label.check", control(field), field.label)
  : h(`label.${field.half ? "half" : ""}`, h("span", field.label), control(field)));

/** @param {Element} dialog @param {string} name */
const inputOf = (dialog, name) => /** @type {HTMLInputElement} */ (dialog.querySelector(`[name="${name}"]`));

/** Throws for the first invalid field, and gives it the focus. @param {Element} dialog @param {Field[]} fields */
function valuesOf(dialog, fields) {
  return Object.fromEntries(fields.map(({ name, type, options, parse = String }) => {
    const input = inputOf(dialog, name);
    const typed = options && input instanceof HTMLSelectElement ? options[input.selectedIndex]?.[0] ?? "" : input.value;
    const text = type === "password" ? typed : typed.trim();
    try {
      return [name, type === "checkbox" ? input.checked : text ? parse(text) : undefined];
    } catch (error) {
      input.focus();
      throw error;
    }
  }));
}

/** A failure stays until it is dismissed. @param {"good" | "bad"} shade @param {Child} content */
function announce(shade, content, isLasting = shade === "bad") {
  const message = h(`div.${shade}.tinted`, h("div", content));
  if (isLasting) message.append(onClick(h("button", "Dismiss"), () => message.remove()));
  else setTimeout(() => message.remove(), MESSAGE_MS);
  document.getElementById("messages")?.append(message);
}

/** The form lies outside the redrawn page, so its subject and its input stay as they are. @param {Form} form */
export function openForm({ title, text, fields = [], confirm, verb, submit, lasting }) {
  const alert = h("div.problem.bad.tinted", { role: "alert" });
  const send = /** @type {HTMLButtonElement} */ (h(`button.primary.${confirm ? "danger" : ""}`, verb));
  const cancel = onClick(h("button", { type: "button" }, "Cancel"), () => dialog.close());
  const dialog = /** @type {HTMLDialogElement} */ (h("dialog.card", { "aria-label": title }, h("form",
    h("h2", title),
    text && h("p.faint", prose(text)),
    fields.map(row),
    confirm && row({ name: "confirm", label: `Type ${confirm} to confirm` }),
    alert,
    h("footer", cancel, send))));
  let isBusy = false;
  const update = () => {
    send.disabled = confirm !== undefined && inputOf(dialog, "confirm").value.trim() !== confirm;
    send.textContent = isBusy ? "Working…" : verb;
    // Closing the form does not stop a request.
    cancel.textContent = isBusy ? "Close" : "Cancel";
  };
  dialog.addEventListener("input", update);
  dialog.addEventListener("close", () => dialog.remove());
  dialog.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (isBusy || send.disabled) return;
    isBusy = true;
    alert.replaceChildren();
    update();
    try {
      announce("good", h("p", prose(await submit(valuesOf(dialog, fields)))), lasting);
      dialog.close();
    } catch (error) {
      if (dialog.open) alert.append(h("div", explain(error)));
      else announce("bad", [h("b", `${format.capital(title)} failed`), explain(error)]);
    }
    isBusy = false;
    update();
    expireResources();
    dispatchEvent(new Event("changed"));
  });
  update();
  document.body.append(dialog);
  dialog.showModal();
}
