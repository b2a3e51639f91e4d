// The dashboard's sections, as functions of the node's responses.

import { charts } from "./charts.js";
import { h } from "./dom.js";
import { bytes, count, date, duration, plural, rate } from "./format.js";

/** @import { FailureDomain, Load, LockOwner, Snapshots, Status, StorageNode, Volume } from "./api.ts" */
/** @import { Child } from "./dom.js" */

export const HEALTH = {
  ok: { title: "Healthy", tone: "good", icon: "M7 12.5l3.5 3.5L17 9" },
  degraded: { title: "Degraded", tone: "warning", icon: "M12 6.5v7m0 4v0" },
  unavailable: { title: "Unavailable", tone: "error", icon: "M8 8l8 8m0-8l-8 8" },
};
const NODE_TONES = { alive: "good", draining: "warning", stalled: "warning", silent: "error", dead: "error" };
const UNKNOWN = "Unknown until the master responds.";
/** Longer lists hide the rest behind a disclosure. */
const LISTED_MAX = 5;
/** A mount with an operation this old is marked. */
const STALLED_SECONDS = 3;

/** @param {Status} status @param {Load} [load] @param {Snapshots} [snapshots] */
export function dashboard(status, load, snapshots) {
  const isPartial = load && load.missing_nodes.length > 0;
  return [
    h("div.columns", [health(status), tolerance(status)]),
    status.problems.length > 0 && section("Problems", h("ul.card.rows", status.problems.map(problem))),
    section("Nodes", h("div.columns", zones(status)), status.stale && "zones and fill may be missing or outdated"),
    section("Load", load ? h("div.columns", charts(load)) : empty("Waiting for load figures."), isPartial && "some nodes do not report"),
    load && load.locks.length > 0 && section("Contended locks", locks(load)),
    status.space && space(status.space),
    section("Volumes", status.volumes ? volumes(status.volumes, load, snapshots) : empty(UNKNOWN)),
    status.mirrors && status.mirrors.length > 0 && section("Mirrors", mirrors(status.mirrors)),
    status.backups && status.backups.length > 0 && section("Backups", backups(status.backups, status.volumes ?? [])),
    h("div.columns", [section("Moves", moves(status)), section("Events", events(status), status.stale && "may be outdated")]),
  ];
}

/** @param {string} title @param {Child} content @param {Child} [note] */
const section = (title, content, note) =>
  h("section", [h("h2", [title, " ", h("span.note", note)]), content], { "aria-label": title });

/** @param {string} text */
const empty = (text) => h("p.card.empty", text);

/** @param {string} tone @param {string} text */
const badge = (tone, text) => h(`span.badge.${tone}`, text);

/** @param {string} text */
const time = (text) => h("time.note", date(text), { datetime: text, title: text });

/** @param {string} selector @param {Element[]} items @param {number} [shown] */
function list(selector, items, shown = LISTED_MAX) {
  const rest = items.slice(shown);
  const more = rest.length > 0 && h("details", [h("summary", `${rest.length} more`), h(selector, rest)]);
  return [h(selector, items.slice(0, shown)), more];
}

/** @param {string[]} columns @param {Child[][]} rows */
function table(columns, rows) {
  const head = h("tr", columns.map((column) => h("th", column)));
  const body = rows.map((cells) => h("tr", cells.map((cell, index) => h("td", cell, { "data-label": columns[index] }))));
  return h("div.card.rows", h("table", [h("thead", head), h("tbody", body)]));
}

/** @param {number} used @param {number | null} limit @param {(value: number) => string} format */
function fill(used, limit, format) {
  if (!limit) return h("div", [format(used), h("div.note", "no quota")]);
  const percent = (100 * used) / limit;
  return h("div", [
    h("div.spread", [`${format(used)} of ${format(limit)}`, h("span.note", `${Math.floor(percent)}%`)]),
    h(percent >= 90 ? "svg.bar.error" : "svg.bar", h("rect", [], { width: `${percent}%`, height: "100%" }), { "aria-hidden": "true" }),
  ]);
}

/** @param {Status} status */
function health({ health, headline, nodes, stale, erasure }) {
  const { title, tone, icon } = HEALTH[health];
  const reachable = nodes.filter(({ state }) => state !== "silent" && state !== "dead");
  const note = [
    `${reachable.length} of ${plural(nodes.length, "node")} reachable`,
    stale && " from this node. In a network partition, the others may have a quorum.",
    erasure && ` · ${bytes(erasure.sealed_bytes)} sealed, stored as ${bytes(erasure.stored_bytes)}`,
  ];
  return h(`div.card.health.${tone}`, [
    h("svg", h("path", [], { d: icon }), { viewBox: "0 0 24 24", "aria-hidden": "true" }),
    h("div", [h("h1", title), h("p", headline), h("p.note", note)], { role: "status" }),
  ]);
}

/** @param {FailureDomain} domain */
const verdict = ({ may_fail }) => (may_fail ? "may fail" : "must stay up");

/** @param {Status} status */
function tolerance({ tolerance: { summary, machines } }) {
  const title = "Which machines may fail now";
  const neededFirst = [...machines].sort((a, b) => Number(a.may_fail) - Number(b.may_fail));
  const badges = neededFirst.map((machine) =>
    h(`li.badge.${machine.may_fail ? "good" : "warning"}`, [h("b", machine.name), " ", verdict(machine)]),
  );
  return h("section.card.tolerance", [h("h2", title), h("p", summary), ...list("ul", badges, 12)], { "aria-label": title });
}

/** @param {Status["problems"][number]} problem */
function problem({ severity, message, fix, command }) {
  return h("li.problem", [
    badge(severity, severity),
    h("div", [h("h3", message), h("p", fix.split("`").map((part, index) => (index % 2 ? h("code", part) : part)))]),
    h("p.command", [h("code", command), h("button.copy", "Copy", { "aria-label": `Copy ${command}` })]),
  ]);
}

/** @param {Status} status */
function zones(status) {
  const nodes = [...status.nodes].sort((a, b) => (a.id ?? 0) - (b.id ?? 0));
  const names = [...new Set(nodes.map(({ zone }) => zone))].sort();
  return names.map((name) => {
    const domain = status.tolerance.zones.find((zone) => zone.name === name);
    const title = name ? `Zone ${name}` : `No ${status.stale ? "known " : ""}zone`;
    return h("div.card.zone", [
      h("div.spread", [h("h3", title), domain && h("span.note", verdict(domain))]),
      h("ul", nodes.filter(({ zone }) => zone === name).map((member) => node(member, status))),
    ]);
  });
}

/** @param {StorageNode} node @param {Status} status */
function node({ id, address, host, state, tags, version, replicas, shards, used_bytes, capacity_bytes }, { master, tolerance }) {
  const machine = tolerance.machines.find(({ nodes }) => id !== null && nodes.includes(id));
  const facts = [address, tags?.join(", "), version, replicas > 0 && plural(replicas, "replica"), shards && plural(shards, "shard"), id !== null && id === master && "master"];
  return h("li", [
    h("div.spread", [
      h("span", [h("b", `n${id ?? "?"}`), " ", host ?? machine?.name]),
      badge(NODE_TONES[state], state === "silent" ? "unreachable" : state),
    ]),
    h("p.note", facts.filter(Boolean).join(" · ")),
    capacity_bytes > 0 && fill(used_bytes, capacity_bytes, bytes),
  ]);
}

/** @param {NonNullable<Status["space"]>} figures */
function space(figures) {
  const parts = {
    Used: figures.used_bytes,
    Files: figures.file_bytes,
    Snapshots: figures.snapshot_bytes,
    "Clone origins": figures.clone_origin_bytes,
    "Deleted volumes": figures.deleted_volume_bytes,
    Overhead: figures.overhead_bytes,
  };
  const missing = figures.unmeasured_regions > 0 ? `; ${plural(figures.unmeasured_regions, "region")} not measured yet` : "";
  return section("Space", table(Object.keys(parts), [Object.values(parts).map(bytes)]), `before replication${missing}`);
}

/** @param {Volume[]} all @param {Load} [load] @param {Snapshots} [snapshots] */
function volumes(all, load, snapshots) {
  const rows = [...all].sort((a, b) => (a.claim ?? a.name).localeCompare(b.claim ?? b.name)).map((volume) => [
    h("div", [h("b", volume.claim ?? volume.name), " ", volume.state !== "ready" && badge("warning", volume.state), volume.claim && h("p.note", volume.name), volumePolicy(volume)]),
    fill(volume.used_bytes, volume.size, bytes),
    fill(volume.used_files, volume.files, count),
    h("div", [snapshotSpace(volume), snapshotList(snapshots?.[volume.id])]),
    mountList(volume, load),
  ]);
  return table(["Name", "Size", "Files", "Snapshots", "Mounted on"], rows);
}

/** @param {Volume} volume */
function volumePolicy({ policy, placement }) {
  if (!policy) return null;
  const { replicas, disks, local } = policy;
  const parts = [replicas !== "default" && `replicas: ${replicas}`, disks && `disks: ${disks}`, local && "local"];
  const problem = placement && placement.health !== "ok" && badge(HEALTH[placement.health].tone, placement.health);
  return h("div", [h("p.note", parts.filter(Boolean).join(" · ")), problem]);
}

/** @param {Volume} volume */
function snapshotSpace({ snapshot_bytes: used, snapshot_limit: limit }) {
  if (used === null) return null;
  return limit === null ? used > 0 && h("div", bytes(used)) : fill(used, limit, bytes);
}

/** @param {Snapshots[number]} snapshots */
function snapshotList(snapshots) {
  if (!snapshots?.count) return h("div.note", snapshots ? "none" : "unknown");
  const items = snapshots.newest.map(({ name, created }) => h("li", [h("div", name), time(created)]));
  const total = snapshots.count > items.length && h("p.note", `${count(snapshots.count)} in all`);
  return h("div", [...list("ul", items, 1), total]);
}

/** @param {Volume} volume @param {Load} [load] */
function mountList(volume, load) {
  const mounts = load?.mounts.filter((mount) => mount.volume === volume.name) ?? [];
  const items = mounts.map(({ host, mountpoint, snapshot, ops_per_second, latency_mean_seconds: latency, oldest_operation_seconds: wait }) => {
    const activity = latency === null ? "idle" : `${rate(ops_per_second)}, ${duration(latency)}`;
    const state = wait >= STALLED_SECONDS ? badge("warning", `waiting ${duration(wait)}`) : h("span.note", activity);
    return h("li", [host, " ", state, h("p.note", [mountpoint, snapshot && ` (snapshot ${snapshot})`])]);
  });
  const silent = volume.mounts - mounts.length;
  if (silent > 0) items.push(h("li.note", `${plural(silent, "mount")} not reporting`));
  return items.length > 0 ? h("div", list("ul", items, 3)) : h("div.note", "not mounted");
}

/** @param {Load} load */
function locks({ locks }) {
  /** @param {LockOwner[]} all */
  const owners = (all) => h("div", list("ul", all.map(({ command, pid, host }) => h("li", `${command} (PID ${pid}) on ${host}`))));
  const rows = locks.map(({ volume, path, holders, waiters }) => [
    volume,
    path,
    holders.length > 0 ? owners(holders) : "released or unknown",
    owners(waiters),
  ]);
  return table(["Volume", "File", "Held by", "Waiting"], rows);
}

/** @param {NonNullable<Status["mirrors"]>} all */
function mirrors(all) {
  const rows = all.map(({ volume, target, state, lag_seconds }) => [
    volume,
    target,
    h("div", badge(state === "running" ? "good" : "warning", state)),
    lag_seconds === null ? "first copy incomplete" : duration(lag_seconds),
  ]);
  return table(["Volume", "Target", "State", "Lag"], rows);
}

/** @param {NonNullable<Status["backups"]>} all @param {Volume[]} known */
function backups(all, known) {
  const rows = all.map(({ volume, target, state, age_seconds, error }) => [
    known.find(({ name }) => name === volume)?.claim ?? volume,
    target,
    h("div", [badge(state === "failing" || state === "overdue" ? "warning" : "good", state), error && h("p.note", error)]),
    age_seconds === null ? "none" : `${duration(Math.max(age_seconds, 1))} ago`,
  ]);
  return table(["Volume", "Target", "State", "Last backup"], rows);
}

/** @param {Status} status */
function moves({ moves, stale }) {
  if (moves.length === 0) return empty(stale ? UNKNOWN : "No replicas are moving.");
  const items = moves.map(({ group, from, to, why, bytes_left, seconds_left }) =>
    h("li.spread", [
      h("span", [h("b", `g${group}`), from !== null && ` from n${from}`, ` to n${to} (${why})`]),
      h("span.note", `${bytes(bytes_left)} and ${duration(Math.max(seconds_left, 1))} left`),
    ]),
  );
  return h("div.card.rows", list("ul", items));
}

/** @param {Status} status */
function events({ events, stale }) {
  if (events.length === 0) return empty(stale ? UNKNOWN : "No events yet.");
  const items = events.map(({ time: at, what, why, more }) =>
    h("li.spread", [h("div", [what, more > 0 && ` (and ${more} more)`, h("p.note", why)]), time(at)]),
  );
  return h("div.card.rows", list("ul", items));
}
