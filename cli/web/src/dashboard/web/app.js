// Polls the server, follows the address, and draws the page.

import { eventsPage, initiators } from "./activity.js";
import { Problem, call, forgetResources, identity, logIn, logOut } from "./api.js";
import { backupsPage } from "./backups.js";
import { openForm } from "./dialog.js";
import { h, onClick, patch } from "./dom.js";
import * as format from "./format.js";
import { jobsPage } from "./jobs.js";
import { networkPage } from "./network.js";
import { disksPage } from "./disks.js";
import { nodePage, nodesPage, poolsPage } from "./nodes.js";
import { notifiersPage } from "./notifiers.js";
import { overview } from "./overview.js";
import { clearSelection } from "./selection.js";
import { sharesPage } from "./shares.js";
import { tokensPage } from "./tokens.js";
import { volumePage, volumesPage } from "./volumes.js";
import { badge, prose, stateName, withQuery } from "./widgets.js";

const POLL_MS = 400;
/** A large cluster's snapshot is fetched less often. */
const LARGE = { volumes: 100, pollMs: 1000 };
const HIDDEN_POLL_MS = 5000;
const FETCH_TIMEOUT_MS = 10_000;
/** The page is marked stale once a request has been unanswered for this long. */
const STALE_AFTER_MS = 3000;

/** @type {Record<string, (view: View, name?: string) => Child>} */
const PAGES = {
  overview,
  volumes: (view, name) => (name ? volumePage(view, name) : volumesPage(view)),
  shares: sharesPage,
  nodes: (view, name) => (name ? nodePage(view, name) : nodesPage(view)),
  pools: poolsPage,
  disks: disksPage,
  network: networkPage,
  initiators: (view) => initiators(view, view.snapshot.initiators),
  backups: backupsPage,
  jobs: jobsPage,
  events: eventsPage,
  notifiers: notifiersPage,
  tokens: tokensPage,
};

/** @param {string} page */
const isOffered = (page) => !["backups", "jobs", "notifiers", "tokens"].includes(page) || identity();

const state = {
  /** @type {Snapshot | null} */
  snapshot: null,
  /** @type {{volume: string, points: Point[]}} */
  history: { volume: "", points: [] },
  /** @type {number | null} */
  pointer: null,
  hasLogin: false,
  receivedMs: Date.now(),
  isCutOff: false,
  /** Why the server refused the last poll, or "" if it did not answer. */
  refusal: "",
  shownPath: "",
};

function route() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  const [page, ...rest] = path.split("/");
  // Unlike `decodeURIComponent`, this accepts a malformed escape.
  const name = new URLSearchParams(`name=${rest.join("/")}`).get("name");
  return { path: Object.hasOwn(PAGES, page) ? (name ? [page, name] : [page]) : ["overview"], query: new URLSearchParams(query) };
}

/** The volume whose history the page plots, or "" for the cluster. */
function plottedVolume() {
  const [page, name] = route().path;
  return (page === "volumes" && name) || "";
}

/** @returns {View | null} */
function currentView() {
  const { snapshot, history, pointer } = state;
  return snapshot && { snapshot, pointer, history: history.volume === plottedVolume() ? history.points : [], ...route() };
}

/** @param {string} id @param {...Child} children */
function fill(id, ...children) {
  patch(/** @type {Element} */ (document.getElementById(id)), h("div", children));
}

/** @type {import("./dialog.js").Form} */
const LOGIN_FORM = {
  title: "Log in",
  text: "`cluster create-api-token NAME --role admin` prints a token. This tab keeps it until you log out or close the tab.",
  verb: "Log in",
  fields: [{ name: "token", label: "API token", type: "password", required: true }],
  async submit({ token }) {
    await logIn(token.trim());
    return `Logged in as ${identity()?.name}.`;
  },
};

/** Drops the API token, and loads the page that the server shows without one. */
function leave() {
  logOut();
  history.replaceState(null, "", `./${location.hash}`);
  location.reload();
}

function account() {
  const token = identity();
  if (token) return [h("span.name", { id: "identity" }, `${token.name} (${token.role})`), onClick(h("button", { id: "log-out" }, "Log out"), leave)];
  return [
    onClick(h("button", { id: "log-in" }, state.hasLogin ? "Use API token" : "Log in"), () => openForm(LOGIN_FORM)),
    state.hasLogin && h("form", { method: "post", action: "logout" }, h("button", "Log out")),
  ];
}

function draw() {
  const [view, { path }] = [currentView(), route()];
  const age = format.span(Date.now() - state.receivedMs);
  const stale = state.isCutOff
    ? state.refusal || `the dashboard's server has not answered for ${age}; check that \`cluster dashboard\` is running`
    : view?.snapshot.stale;
  const health = state.isCutOff ? "UNKNOWN" : view?.snapshot.health;
  document.title = view && health ? `${stateName(health)} · ${view.snapshot.cluster} · md99` : "md99";
  document.body.classList.toggle("cut-off", health === "UNKNOWN");
  fill("bar",
    h("a.brand", { href: "#/overview" }, h("img", { src: "icon.svg", alt: "" }), "md99", h("span.name.faint", view?.snapshot.cluster)),
    h("nav", Object.keys(PAGES).filter(isOffered).map((page) =>
      h("a", { "href": `#/${page}`, "aria-current": page === path[0] && "page" }, format.capital(page)))),
    h("div.tools",
      health && badge(health),
      view && h("span.faint", stale ? "Stale" : `Live, ${format.clock(view.snapshot.unix_ms)}`),
      h("button", { "id": "theme", "title": "Switch between light and dark", "aria-label": "Switch between light and dark" },
        h("svg", { viewBox: "0 0 16 16" }, h("path", { "fill-rule": "evenodd", "d": "M8 1a7 7 0 1 0 0 14A7 7 0 0 0 8 1zm0 1.5a5.5 5.5 0 0 1 0 11z" }))),
      account()));
  fill("notice", stale && h("p.warn.tinted", h("b", "Stale data: "), prose(stale), "."));
  if (state.shownPath !== path.join("/")) {
    state.shownPath = path.join("/");
    forgetResources();
    clearSelection();
    fill("page");
    scrollTo(0, 0);
  }
  fill("page", view && PAGES[path[0]](view, path[1]));
}

/** @param {string} url */
async function get(url) {
  const response = await fetch(url, { signal: AbortSignal.timeout(FETCH_TIMEOUT_MS) });
  if (!response.ok) throw new Problem(`the dashboard's server answers with status ${response.status}`, null, response.status);
  state.hasLogin = response.headers.has("md99-login");
  return response.json();
}

async function refresh() {
  const volume = plottedVolume();
  const query = new URLSearchParams({ volume });
  const [snapshot, points] = await Promise.all(identity()
    ? [call("GET", "live"), call("GET", `live/history?${query}`)]
    : [get("api/snapshot"), get(`api/history?${query}`)]);
  Object.assign(state, { snapshot, history: { volume, points }, receivedMs: Date.now(), isCutOff: false, refusal: "" });
}

function cutOff() {
  state.isCutOff = true;
  draw();
}

/** Ends the pause between two polls. */
let wake = () => {};

async function poll() {
  const late = setTimeout(cutOff, STALE_AFTER_MS);
  await refresh().catch((error) => {
    if (error.status === 401) leave();
    Object.assign(state, { isCutOff: true, refusal: error.status ? error.message : "" });
  });
  clearTimeout(late);
  const isLarge = (state.snapshot?.volumes.length ?? 0) > LARGE.volumes;
  new Promise((resolve) => {
    wake = () => resolve(null);
    setTimeout(wake, document.hidden ? HIDDEN_POLL_MS : isLarge ? LARGE.pollMs : POLL_MS);
  }).then(poll);
  draw();
}

/** Applies the stored theme, after storing `theme` if it is given. @param {string} [theme] */
function applyTheme(theme) {
  try {
    if (theme) localStorage.setItem("theme", theme);
    theme = localStorage.getItem("theme") ?? undefined;
  } catch {
    // The browser forbids storage, so the choice lasts until the page is closed.
  }
  if (theme) document.documentElement.dataset.theme = theme;
}

addEventListener("hashchange", () => {
  draw();
  wake();
});
addEventListener("resource", draw);
addEventListener("changed", () => {
  draw();
  wake();
});
document.addEventListener("visibilitychange", () => wake());
addEventListener("input", ({ target }) => {
  const view = currentView();
  if (!view || !(target instanceof HTMLInputElement) || target.type !== "search") return;
  history.replaceState(null, "", withQuery(view, { filter: target.value, page: "1" }));
  draw();
});
addEventListener("click", ({ target }) => {
  if (!(target instanceof Element && target.closest("#theme"))) return;
  const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  applyTheme((document.documentElement.dataset.theme ?? preferred) === "dark" ? "light" : "dark");
});
addEventListener("pointermove", ({ target, clientX }) => {
  const box = target instanceof Element ? target.closest(".canvas")?.getBoundingClientRect() : undefined;
  const pointer = box ? (clientX - box.left) / box.width : null;
  if (pointer === state.pointer) return;
  state.pointer = pointer;
  draw();
});

applyTheme();
draw();
poll();
