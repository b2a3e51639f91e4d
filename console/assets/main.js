// Logs in, polls the node, and keeps the page current.

import { h, update } from "./dom.js";
import { dashboard, overall } from "./views.js";

/** @import { Load, Snapshots, Status } from "./api.ts" */

const POLL_MS = { status: 2000, load: 2000, snapshots: 10000 };
const TIMEOUT_MS = 25000;
/** An older status is marked as outdated. Without a quorum, one takes several seconds. */
const OUTDATED_MS = 15000;
/** Not a cookie: browsers would send that to every other port of this host. */
const TOKEN_KEY = "polyfs-login";
const EXPIRED = "The token is invalid or has expired.";
const UNREACHABLE = "Cannot reach this node. Open the console of another one, or run polyfs status.";

/** @type {{ status?: Status, load?: Load, snapshots?: Snapshots }} */
let data = {};
let updatedAt = 0;
let failure = "";
/** Why a link did not log in, although an earlier login is still valid. */
let linkNotice = "";
const selection = { column: "Name", isDescending: false, filter: "" };
/** Whether each list is open, by its key. @type {Map<string | undefined, boolean>} */
const openLists = new Map();

/** @param {string} id */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** Leaves equal text alone, which a screen reader would announce again. @param {string} id @param {string} text */
function setText(id, text) {
  if (byId(id).textContent !== text) byId(id).textContent = text;
}

function render() {
  const { status, load, snapshots } = data;
  const isOutdated = failure !== "" || Date.now() - updatedAt > OUTDATED_MS;
  const notice = `${failure || "Waiting for the cluster."} ${status ? "The state below is outdated." : ""}`;
  setText("connection", !byId("login").hidden ? "" : isOutdated ? notice : linkNotice);
  setText("cluster", status ? `Cluster ${status.cluster_id}` : "");
  setText("updated", status ? `Updated ${new Date(updatedAt).toLocaleTimeString()}` : "");
  byId("logout").hidden = !byId("login").hidden || !localStorage.getItem(TOKEN_KEY);
  document.title = status && !isOutdated ? `${overall(status).title} · PolyFS` : "PolyFS";
  const content = status && dashboard(status, selection, load, snapshots);
  const wanted = h(isOutdated ? "div.outdated" : "div", content, { id: "dashboard" });
  for (const list of byId("dashboard").querySelectorAll("details")) openLists.set(list.dataset.key, list.open);
  for (const list of wanted.querySelectorAll("details")) list.open = openLists.get(list.dataset.key) ?? false;
  update(byId("dashboard"), wanted);
}

/** @param {string} reason */
function showLogin(reason) {
  data = {};
  setText("login-error", reason);
  byId("login").hidden = false;
  byId("token").focus();
}

/** @param {string} name @param {string | null} token */
const get = (name, token) =>
  fetch(`api/${name}`, { headers: token ? { Authorization: `Bearer ${token}` } : {}, signal: AbortSignal.timeout(TIMEOUT_MS) });

/** A proxy may ask for a login of its own. @param {Response} [response] */
const isRefused = (response) => response?.status === 401 && response.headers.get("WWW-Authenticate") === "Bearer";

/** Returns the reason if it fails. @param {string} text A token, or a link that contains one. */
async function logIn(text) {
  // A secret that is pasted by mistake must not be stored or sent.
  const token = text.match(/polyfs-login-[\w-]+/)?.[0];
  if (!token) return "This is not a login token: those begin with polyfs-login-.";
  const response = await get("load", token).catch(() => undefined);
  if (isRefused(response)) return EXPIRED;
  if (!response?.ok && localStorage.getItem(TOKEN_KEY) && byId("login").hidden) return "The token could not be checked.";
  localStorage.setItem(TOKEN_KEY, token);
  location.reload();
  return "";
}

async function logInFromLink() {
  const link = location.hash + location.search;
  if (!link.includes("token=")) return;
  history.replaceState(null, "", location.pathname);
  const error = await logIn(link);
  if (!error) return;
  if (localStorage.getItem(TOKEN_KEY) && byId("login").hidden) linkNotice = `The link was ignored, and your login is kept. ${error}`;
  else showLogin(error);
  render();
}

/** Returns the reason if it fails. @param {keyof typeof POLL_MS} name */
async function refresh(name) {
  const token = localStorage.getItem(TOKEN_KEY);
  const response = await get(name, token);
  if (isRefused(response) && byId("login").hidden) showLogin(token ? EXPIRED : "");
  const type = response.headers.get("Content-Type") ?? "";
  if (!response.ok || !type.startsWith("application/json")) {
    const isOurs = type.startsWith("text/plain") && response.headers.get("Content-Security-Policy")?.includes("trusted-types");
    return isOurs ? `No status: ${(await response.text()).trim()}.` : `A proxy responded with status ${response.status}. ${UNREACHABLE}`;
  }
  const value = await response.json();
  // In an outage the node lists no snapshots.
  if (byId("login").hidden) data[name] = name === "snapshots" ? { ...data.snapshots, ...value } : value;
  return "";
}

/** @param {keyof typeof POLL_MS} name */
async function poll(name) {
  while (byId("login").hidden) {
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    const error = await refresh(name).catch(() => UNREACHABLE);
    if (name === "status") {
      failure = error;
      if (!error) updatedAt = Date.now();
    } else if (error && name === "load") {
      delete data.load;
    }
    render();
    await new Promise((resolve) => setTimeout(resolve, POLL_MS[name]));
  }
}

byId("login").addEventListener("submit", async (event) => {
  event.preventDefault();
  const error = await logIn(/** @type {HTMLInputElement} */ (byId("token")).value);
  if (error) showLogin(error);
});
byId("logout").addEventListener("click", () => {
  localStorage.removeItem(TOKEN_KEY);
  location.reload();
});
byId("dashboard").addEventListener("click", ({ target }) => {
  if (!(target instanceof Element && target.matches(".copy") && target.previousSibling)) return;
  getSelection()?.selectAllChildren(target.previousSibling);
  // navigator.clipboard needs HTTPS.
  if (document.execCommand("copy")) target.textContent = "Copied";
});
byId("dashboard").addEventListener("click", ({ target }) => {
  const column = target instanceof HTMLElement && target.dataset.sort;
  if (!column) return;
  // The first click on a number brings the largest to the top.
  selection.isDescending = column === selection.column ? !selection.isDescending : column !== "Name";
  selection.column = column;
  render();
});
byId("dashboard").addEventListener("input", ({ target }) => {
  if (target instanceof HTMLInputElement) selection.filter = target.value;
  render();
});
addEventListener("hashchange", logInFromLink);
document.addEventListener("visibilitychange", render);

await logInFromLink();
// The status also ages while requests hang.
setInterval(() => Date.now() - updatedAt > OUTDATED_MS && !document.hidden && render(), 1000);
await Promise.all([poll("status"), poll("load"), poll("snapshots")]);
