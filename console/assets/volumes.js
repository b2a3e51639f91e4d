// The table of volumes, with their hosts, snapshots and backups.

import { h } from "./dom.js";
import { bytes, count, duration, plural, rate } from "./format.js";
import { HEALTH, badge, fill, list, time } from "./widgets.js";

/** @import { Backup, Load, Snapshots, Status, Volume } from "./api.ts" */
/** @import { Child } from "./dom.js" */

/** @typedef {{ column: string, isDescending: boolean, filter: string }} Selection */
/** @typedef {{ content: Child, order: string | number }} Cell */

const COLUMNS = ["Name", "Size", "Files", "Mounted on", "Snapshots", "Last backup"];
/** A mount with an operation this old is marked. */
const STALLED_SECONDS = 3;
const COLLATOR = new Intl.Collator("en", { numeric: true });

/** The mounts of each volume when all last reported. @type {Map<number, Load["mounts"]>} */
const lastMounts = new Map();

/** @param {Status} status @param {Selection} selection @param {Load} [load] @param {Snapshots} [snapshots] */
export function volumeTable(status, { column, isDescending, filter }, load, snapshots) {
  const rows = (status.volumes ?? []).map((volume) => [
    name(volume),
    { content: fill(volume.used_bytes, volume.size, bytes), order: volume.used_bytes },
    { content: fill(volume.used_files, volume.files, count), order: volume.used_files },
    mounts(volume, status, load),
    snapshotList(volume, snapshots?.[volume.id]),
    backups(volume, status),
  ]);
  /** @param {number} index @returns {(a: Cell[], b: Cell[]) => number} */
  const by = (index) => (a, b) => {
    const [first, second] = [a[index].order, b[index].order];
    return typeof first === "number" ? first - Number(second) : COLLATOR.compare(first, String(second));
  };
  const compare = by(COLUMNS.indexOf(column));
  rows.sort(by(0)).sort((a, b) => (isDescending ? compare(b, a) : compare(a, b)));
  const all = rows.map((cells) => h("tr", cells.map(({ content }, index) => h("td", content, { "data-label": COLUMNS[index] }))));
  const shown = all.filter((row) => row.textContent.toLowerCase().includes(filter.trim().toLowerCase()));
  const head = COLUMNS.map((title) =>
    h("th", h("button", title, { "data-sort": title }), title === column ? { "aria-sort": isDescending ? "descending" : "ascending" } : {}),
  );
  return h("div.card.volumes", [
    h("div.spread", [
      h("input", [], { id: "filter", type: "search", value: filter, placeholder: "Filter by name, host or backup", "aria-label": "Filter the volumes" }),
      h("span.note", [shown.length < all.length && `${shown.length} of `, plural(all.length, "volume")]),
    ]),
    h("div.scroll", h("table", [h("thead", h("tr", head)), h("tbody", shown)]), { tabindex: 0 }),
  ]);
}

/** @param {Volume} volume @returns {Cell} */
function name({ name, claim, state, policy, placement }) {
  const options = policy && [policy.replicas !== "default" && `replicas: ${policy.replicas}`, policy.disks && `disks: ${policy.disks}`, policy.local && "local"];
  const content = h("div", [
    h("b", claim ?? name),
    " ",
    state !== "ready" && badge("warning", state),
    placement && placement.health !== "ok" && badge(HEALTH[placement.health].tone, placement.health),
    h("p.note", [claim && name, ...(options ?? [])].filter(Boolean).join(" · ")),
  ]);
  return { content, order: claim ?? name };
}

/** @param {Volume} volume @param {Status} status @param {Load} [load] @returns {Cell} */
function mounts(volume, status, load) {
  const reporting = load?.mounts.filter((mount) => mount.volume === volume.name) ?? [];
  const items = reporting.map(({ host, mountpoint, snapshot, ops_per_second, latency_mean_seconds: latency, oldest_operation_seconds: wait }) => {
    const activity = latency === null ? "idle" : `${rate(ops_per_second)}, ${duration(latency)}`;
    const state = wait >= STALLED_SECONDS ? badge("warning", `waiting ${duration(wait)}`) : h("span.note", activity);
    return h("li", [host, " ", state, h("p.note", [mountpoint, snapshot && ` (snapshot ${snapshot})`])]);
  });
  const missing = volume.mounts.length - reporting.length;
  if (missing <= 0) lastMounts.set(volume.id, reporting);
  else items.push(...silentHosts(volume, reporting, status).slice(0, missing).map((host) => h("li", [host, " ", h("span.note", "not reporting")])));
  const content = items.length > 0 ? h("div", list(`mounts ${volume.id}`, items, 2)) : h("div.note", "not mounted");
  return { content, order: items.length };
}

/**
 * The last known hosts of the mounts that have a session, but do not report.
 * @param {Volume} volume @param {Load["mounts"]} reporting @param {Status} status
 */
function silentHosts(volume, reporting, { nodes }) {
  const earlier = lastMounts.get(volume.id) ?? [];
  /** @param {string} ip */
  const named = (ip) => nodes.find(({ address }) => address.replace(/^\[|]?:\d+$/g, "") === ip)?.host ?? (ip || "unknown host");
  const hosts = earlier.length >= volume.mounts.length ? earlier.map(({ host }) => host) : volume.mounts.map(named);
  for (const { host } of reporting) if (hosts.includes(host)) hosts.splice(hosts.indexOf(host), 1);
  return hosts;
}

/** @param {Volume} volume @param {Snapshots[number]} snapshots @returns {Cell} */
function snapshotList({ id, snapshot_bytes: used, snapshot_limit: limit }, snapshots) {
  const space = used !== null && (limit === null ? used > 0 && h("div", bytes(used)) : fill(used, limit, bytes));
  const items = snapshots?.newest.map(({ name, created }) => h("li", [name, " ", time(created)])) ?? [];
  const note = !snapshots ? "unknown" : snapshots.count > items.length ? `${count(snapshots.count)} in all` : items.length === 0 && "none";
  return { content: h("div", [space, ...list(`snapshots ${id}`, items, 1), h("p.note", note)]), order: snapshots?.count ?? 0 };
}

/** Whether a backup is late or missing is up to the list of problems. @param {Volume} volume @param {Status} status @returns {Cell} */
function backups({ name, state }, { backups, problems, known_at, stale }) {
  const own = backups?.filter(({ volume }) => volume === name && state === "ready") ?? [];
  const since = stale && known_at ? Math.max(0, (Date.now() - Date.parse(known_at)) / 1000) : 0;
  /** @param {Backup} backup */
  const item = ({ target, state, age_seconds: age, error }) => {
    const isBehind = error !== null || problems.some(({ code, subject }) => code === "backup_behind" && subject === `volume ${name}, ${target}`);
    const text = age === null ? "no backup" : `${duration(Math.max(Math.floor(age + since), 1))} ago`;
    return h("li", [badge(isBehind ? "warning" : stale ? "plain" : "good", text), " ", h("span.note", state), h("p.note", target), error && h("p.note", error)]);
  };
  const isExpected = state === "ready" && problems.some(({ code }) => code === "no_backup");
  const none = backups ? badge(isExpected ? "warning" : "plain", "no backup") : h("span.note", "unknown");
  const order = Math.min(Number.MAX_SAFE_INTEGER, ...own.map(({ age_seconds }) => age_seconds ?? Infinity));
  return { content: h("div", own.length > 0 ? list(`backups ${name}`, own.map(item), 2) : none), order };
}
