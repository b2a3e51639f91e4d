// Logs in, polls the node, and keeps the page current.

import { h, update } from "./dom.js";
import { HEALTH, dashboard } from "./views.js";

/** @import { Load, Snapshots, Status } from "./api.ts" */

const POLL_MS = { status: 2000, load: 2000, snapshots: 10000 };
const TIMEOUT_MS = 25000;
/** An older status is marked as outdated. Without a quorum, one takes several seconds. */
const OUTDATED_MS = 15000;
/** Not a cookie: browsers would send that to every other port of this host. */
const TOKEN_KEY = "polyfs-login";

/** @type {{ status?: Status, load?: Load, snapshots?: Snapshots }} */
let data = {};
let updatedAt = 0;
let failure = "";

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
  setText("connection", isOutdated && byId("login").hidden ? notice : "");
  setText("cluster", status ? `Cluster ${status.cluster_id}` : "");
  setText("updated", status ? `Updated ${new Date(updatedAt).toLocaleTimeString()}` : "");
  byId("logout").hidden = !byId("login").hidden || !localStorage.getItem(TOKEN_KEY);
  document.title = status && !isOutdated ? `${HEALTH[status.health].title} · PolyFS` : "PolyFS";
  const content = status && dashboard(status, load, snapshots);
  update(byId("dashboard"), h(isOutdated ? "div.outdated" : "div", content, { id: "dashboard" }));
}

/** @param {string} reason */
function showLogin(reason) {
  data = {};
  setText("login-error", reason);
  byId("login").hidden = false;
  byId("token").focus();
}

/** @param {string} text A token, or a link that contains one. */
function logIn(text) {
  // A secret that is pasted by mistake must not be stored or sent.
  const token = text.match(/polyfs-login-[\w-]+/)?.[0];
  if (!token) return showLogin("This is not a login token: those begin with polyfs-login-.");
  localStorage.setItem(TOKEN_KEY, token);
  location.reload();
}

function logInFromLink() {
  const link = location.hash + location.search;
  if (!link.includes("token=")) return;
  history.replaceState(null, "", location.pathname);
  logIn(link);
}

/** Returns the reason if it fails. @param {keyof typeof POLL_MS} name */
async function refresh(name) {
  const token = localStorage.getItem(TOKEN_KEY);
  const response = await fetch(`api/${name}`, {
    headers: token ? { Authorization: `Bearer ${token}` } : {},
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  if (response.status === 401 && byId("login").hidden) showLogin(token ? "The token is invalid or has expired." : "");
  if (!response.ok) return `No status: ${(await response.text()).trim().slice(0, 200)}.`;
  const value = await response.json();
  if (byId("login").hidden) data[name] = value;
  return "";
}

/** @param {keyof typeof POLL_MS} name */
async function poll(name) {
  while (byId("login").hidden) {
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    const error = await refresh(name).catch(() => "Cannot reach this node. Open the console of another one, or run polyfs status.");
    if (name === "status") {
      failure = error;
      if (!error) updatedAt = Date.now();
    } else if (error) {
      delete data[name];
    }
    render();
    await new Promise((resolve) => setTimeout(resolve, POLL_MS[name]));
  }
}

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  logIn(/** @type {HTMLInputElement} */ (byId("token")).value);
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
addEventListener("hashchange", logInFromLink);
document.addEventListener("visibilitychange", render);

logInFromLink();
// The status also ages while requests hang.
setInterval(() => Date.now() - updatedAt > OUTDATED_MS && !document.hidden && render(), 1000);
await Promise.all([poll("status"), poll("load"), poll("snapshots")]);
