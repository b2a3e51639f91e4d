// The dashboard's sections, as functions of the node's responses.

import { charts } from "./charts.js";
import { h } from "./dom.js";
import { bytes, date, duration, plural } from "./format.js";
import { volumeTable } from "./volumes.js";
import { HEALTH, badge, empty, fill, list, section, table, time } from "./widgets.js";

/** @import { FailureDomain, Load, LockOwner, Problem, Snapshots, Status, StorageNode } from "./api.ts" */
/** @import { Selection } from "./volumes.js" */

const NODE_TONES = { alive: "good", draining: "warning", stalled: "warning", silent: "error", dead: "error" };
const UNKNOWN = "Unknown until the master responds.";

/** @param {Status} status @param {Selection} selection @param {Load} [load] @param {Snapshots} [snapshots] */
export function dashboard(status, selection, load, snapshots) {
  const isPartial = load && load.missing_nodes.length > 0;
  const old = () => status.stale && status.known_at !== null && badge("warning", `old: last known ${date(status.known_at)}`);
  return [
    h("div.columns", [health(status), tolerance(status)]),
    status.problems.length > 0 && section("Problems", h("div.card.rows", list("problems", status.problems.map(problem), 8))),
    section("Nodes", h("div.columns", zones(status)), old()),
    section("Volumes", status.volumes ? volumeTable(status, selection, load, snapshots) : empty(UNKNOWN), old()),
    section("Load", load ? h("div.columns", charts(load)) : empty("Waiting for load figures."), isPartial && "some nodes do not report"),
    load && load.locks.length > 0 && section("Contended locks", locks(load)),
    status.space && space(status.space, old()),
    status.mirrors && status.mirrors.length > 0 && section("Mirrors", mirrors(status.mirrors), old()),
    h("div.columns", [section("Moves", moves(status)), section("Events", events(status), old())]),
  ];
}

/** A cluster with problems is not called healthy. @param {Status} status */
export function overall({ health, problems }) {
  if (health !== "ok" || problems.length === 0) return HEALTH[health];
  return { ...HEALTH.degraded, title: "Needs attention", tone: problems[0].severity };
}

/** @param {Status} status */
function health(status) {
  const { headline, nodes, problems, stale, erasure } = status;
  const { title, tone, icon } = overall(status);
  const reachable = nodes.filter(({ state }) => state !== "silent" && state !== "dead");
  const note = [
    problems.length > 0 && `${plural(problems.length, "problem")} · `,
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
  return h("section.card.tolerance", [h("h2", title), h("p", summary), ...list("machines", badges, 12)], { "aria-label": title });
}

/** @param {string} text */
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));

/** @param {Problem} problem */
function problem({ code, severity, subject, message, fix, command, runnable }) {
  const action = runnable ? h("button.copy", "Copy", { "aria-label": `Copy ${command}` }) : h("span.note", "fill in first");
  const parts = [badge(severity, severity), h("div", [h("h3", withCode(message)), h("p", withCode(fix))]), h("p.command", [h("code", command), action])];
  return h("li.problem", parts, { "data-code": code, "data-subject": subject });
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
  const isDown = state === "silent" || state === "dead";
  return h("li", [
    h("div.spread", [
      h("span", [h("b", host ?? machine?.name ?? address), " ", h("span.note", id !== null && `n${id}`)]),
      badge(NODE_TONES[state], state === "silent" ? "unreachable" : state),
    ]),
    h("p.note", facts.filter(Boolean).join(" · ")),
    capacity_bytes > 0 && (used_bytes > 0 || !isDown) && fill(used_bytes, capacity_bytes, bytes),
    isDown && h("p.note", used_bytes > 0 ? "last known fill" : "fill unknown"),
  ]);
}

/** @param {NonNullable<Status["space"]>} figures @param {Element | false} old */
function space(figures, old) {
  const parts = {
    Used: figures.used_bytes,
    Files: figures.file_bytes,
    Snapshots: figures.snapshot_bytes,
    "Clone origins": figures.clone_origin_bytes,
    "Deleted volumes": figures.deleted_volume_bytes,
    Overhead: figures.overhead_bytes,
  };
  const missing = figures.unmeasured_regions > 0 ? `; ${plural(figures.unmeasured_regions, "region")} not measured yet` : "";
  return section("Space", table(Object.keys(parts), [Object.values(parts).map(bytes)]), h("span", [`before replication${missing} `, old]));
}

/** @param {Load} load */
function locks({ locks }) {
  /** @param {string} key @param {LockOwner[]} all */
  const owners = (key, all) => h("div", list(key, all.map(({ command, pid, host }) => h("li", `${command} (PID ${pid}) on ${host}`))));
  const rows = locks.map(({ volume, path, holders, waiters }) => [
    volume,
    path,
    holders.length > 0 ? owners(`holders ${volume} ${path}`, holders) : "released or unknown",
    owners(`waiters ${volume} ${path}`, waiters),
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

/** @param {Status} status */
function moves({ moves, nodes, stale }) {
  /** @param {number} node */
  const name = (node) => `${nodes.find(({ id }) => id === node)?.host ?? "node"} (n${node})`;
  if (moves.length === 0) return empty(stale ? UNKNOWN : "No replicas are moving.");
  const items = moves.map(({ group, from, to, why, bytes_left, seconds_left }) =>
    h("li.spread", [
      h("span", [h("b", `g${group}`), from !== null && ` from ${name(from)}`, ` to ${name(to)}: ${why}`]),
      h("span.note", `${bytes(bytes_left)} and ${duration(Math.max(seconds_left, 1))} left`),
    ]),
  );
  return h("div.card.rows", list("moves", items));
}

/** @param {Status} status */
function events({ events, stale }) {
  if (events.length === 0) return empty(stale ? UNKNOWN : "No events yet.");
  const items = events.map(({ time: at, what, why, more }) =>
    h("li.spread", [h("div", [what, more > 0 && ` (and ${more} more)`, h("p.note", why)]), time(at)]),
  );
  return h("div.card.rows", list("events", items));
}
