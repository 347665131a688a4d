// The REST API: the tab's token, requests, and the resources that the page shows.
//
// The token travels only in a header that this script sets. Unlike a cookie, it cannot be sent by another site.

const TOKEN_KEY = `md99-token ${new URL(".", location.href).pathname}`;
const READ_TIMEOUT_MS = 10_000;
const CHANGE_TIMEOUT_MS = 180_000;
/** A resource on the page is read again after this long. */
const REFRESH_MS = 2000;
/** A resource that is seldom read is still tried again this soon after an error. */
const RETRY_MS = 10_000;
const PAGE_ITEMS = 1000;
/** A longer list is cut off. */
const MAX_PAGES = 20;

/** An error with its next step, as in the API's problem documents. */
export class Problem extends Error {
  /** @param {string} detail @param {string | null} [next] @param {number} [status] The HTTP status, if there was an answer. */
  constructor(detail, next, status) {
    super(detail);
    this.next = next;
    this.status = status;
  }
}

/** @returns {(Identity & {secret: string}) | null} */
function storedLogin() {
  try {
    return JSON.parse(sessionStorage.getItem(TOKEN_KEY) ?? "null");
  } catch {
    return null;
  }
}

let login = storedLogin();

/** @returns {Identity | null} */
export const identity = () => login;

/** A template tag that escapes each value as one segment. @param {TemplateStringsArray} parts @param {string[]} names */
export const path = (parts, ...names) => String.raw(parts, ...names.map(encodeURIComponent));

/**
 * @param {string} method @param {string} resource The path below `api/v1/`. @param {object} [body] @param {string} [secret]
 * @returns {Promise<any>}
 */
export async function call(method, resource, body, secret = login?.secret) {
  const isRead = method === "GET";
  const response = await fetch(`api/v1/${resource}`, {
    method,
    headers: { authorization: `Bearer ${secret}`, ...(body && { "content-type": "application/json" }) },
    body: body && JSON.stringify(body),
    signal: AbortSignal.timeout(isRead ? READ_TIMEOUT_MS : CHANGE_TIMEOUT_MS),
  }).catch(() => {
    throw new Problem("the dashboard's server did not answer",
      isRead ? "check that `cluster dashboard` is running" : "the change may have been made; check before you repeat it");
  });
  if (response.ok && response.headers.get("content-type") === "application/octet-stream") return response.blob();
  if (response.ok) return response.status === 204 ? null : response.json();
  // A proxy's error is not a problem document.
  const problem = await response.json().catch(() => null);
  throw new Problem(problem?.detail ?? `the server answered with status ${response.status}`, problem?.next, response.status);
}

/** Checks a token, and keeps it until the tab is closed. @param {string} secret */
export async function logIn(secret) {
  if (!/^[!-~]+$/.test(secret)) throw new Problem("that is not an API token", "`cluster create-api-token` prints one");
  /** @type {Identity} */
  const { name, role } = await call("GET", "whoami", undefined, secret).catch((error) => {
    // The API's advice is about an HTTP header.
    throw error.status === 401 ? new Problem(error.message, "`cluster create-api-token` prints a new token") : error;
  });
  if (role === "provisioner") {
    throw new Problem("the dashboard shows the whole cluster, which a provisioner may not see", "use a viewer's or an admin's token");
  }
  sessionStorage.setItem(TOKEN_KEY, JSON.stringify({ name, role, secret }));
  login = storedLogin();
}

export function logOut() {
  if (login) sessionStorage.removeItem(TOKEN_KEY);
  login = null;
}

/** @param {string} resource */
async function getAll(resource) {
  const items = [];
  const query = new URLSearchParams({ limit: `${PAGE_ITEMS}` });
  for (let pages = 0; pages < MAX_PAGES; pages += 1) {
    const page = await call("GET", `${resource}?${query}`);
    items.push(...page.items);
    if (page.next === null) break;
    query.set("after", page.next);
  }
  return items;
}

/** @type {Map<string, Resource<any> & {dueMs: number}>} */
const resources = new Map();

/** @param {string} resource @param {() => Promise<unknown>} load */
function cached(resource, load, refreshMs = REFRESH_MS, isExpired = false) {
  const known = resources.get(resource);
  const entry = known && !isExpired ? known : { ...known, dueMs: 0 };
  resources.set(resource, entry);
  if (login && performance.now() >= entry.dueMs) {
    entry.dueMs = Infinity;
    load()
      .then((value) => Object.assign(entry, { value, problem: undefined }), (problem) => Object.assign(entry, { problem }))
      .then(() => {
        entry.dueMs = performance.now() + (entry.problem ? Math.min(refreshMs, RETRY_MS) : refreshMs);
        dispatchEvent(new Event("resource"));
      });
  }
  return entry;
}

/**
 * The last known state of a resource, which is empty without a token. If it is old, this reads it again, and the window
 * then gets a `resource` event.
 * @param {string} resource @returns {Resource<any>}
 */
export const read = (resource) => cached(resource, () => call("GET", resource));

/**
 * Like `read`, for all pages of a list.
 * @param {string} resource @param {number} [refreshMs] @param {boolean} [isExpired] @returns {Resource<any[]>}
 */
export const readList = (resource, refreshMs, isExpired) => cached(resource, () => getAll(resource), refreshMs, isExpired);

/** Has every resource read again. An answer that is in flight may predate a change, so it goes to a discarded entry. */
export function expireResources() {
  for (const [resource, entry] of resources) resources.set(resource, { ...entry, dueMs: 0 });
}

export const forgetResources = () => resources.clear();
