// Downloads a support bundle.

import { call } from "./api.js";
import { action, mayChange } from "./dialog.js";
import { h } from "./dom.js";
import { card, empty } from "./widgets.js";

const FILE = "md99-support.tar.zst";
/** The browser has this long to save the file. */
const SAVE_TIMEOUT_MS = 60_000;

/** @returns {import("./dialog.js").Form} */
const download = () => ({
  title: "Download a support bundle",
  text: "It has names and addresses, but no keys, tokens, secrets or volume data.",
  verb: "Download",
  async submit() {
    const href = URL.createObjectURL(await call("POST", "support-bundle"));
    /** @type {HTMLAnchorElement} */ (h("a", { href, download: FILE })).click();
    setTimeout(() => URL.revokeObjectURL(href), SAVE_TIMEOUT_MS);
    return `Collected ${FILE}. Its summary.txt lists any host that did not answer.`;
  },
});

export const supportCard = () =>
  mayChange() && card("Support bundle", action("Download", download, "a support bundle"),
    empty("The status, the events, and every host's version, configuration, recent log and LVM reports, in one file."));
