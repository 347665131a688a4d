// The login page. An API token stays in the tab, and any other token goes to the server with the form.

import { logIn } from "./api.js";
import { explain } from "./dialog.js";
import { h } from "./dom.js";

/** As in `proto::tls::api_token`. */
const API_TOKEN_PREFIX = "md99api-";

addEventListener("submit", async (event) => {
  const secret = /** @type {HTMLInputElement} */ (document.getElementById("token")).value.trim();
  if (!secret.startsWith(API_TOKEN_PREFIX)) return;
  event.preventDefault();
  try {
    await logIn(secret);
    // The server does not know of this login, so it would answer `./` with the login page again.
    location.replace(`index.html${location.hash}`);
  } catch (error) {
    const alert = document.querySelector("[role=alert]");
    alert?.replaceChildren(h("div", explain(error)));
    alert?.removeAttribute("hidden");
  }
});
