// Runs a real cluster in the working directory. Each process gets a host name, which needs root.
// Partitions need a network namespace of their own.

import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, openSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

/** @import { ChildProcess } from "node:child_process" */

export const TIMEOUT_MS = 90000;

const BINARY = process.argv[2];
/** Loopback addresses of this run alone, so that the default ports are free. */
const SUBNET = `127.${1 + ((process.pid >> 8) % 254)}.${process.pid % 256}`;
process.env.POLYFS_WAYPOINT = `${SUBNET}.1`;
/** Nodes with the same boot ID count as one machine. */
const WITH_BOOT_ID = 'random=/proc/sys/kernel/random; cat $random/uuid >"$0" && mount --bind "$0" $random/boot_id && exec "$@"';
/** hostname(1) refuses odd names. */
const WITH_HOST_NAME = "import os, socket, sys; socket.sethostname(sys.argv[1]); os.execv(sys.argv[2], sys.argv[2:])";
/** A node has this user ID plus its number, by which the firewall knows its packets. Nodes of one user would bypass TCP. */
const FIRST_USER = 30000;

/** @type {ChildProcess[]} */
const children = [];
process.on("exit", () => children.forEach((child) => child.kill("SIGKILL")));

/** @param {number} number */
export const address = (number) => `${SUBNET}.${number}`;

/** @param {string[]} words */
export async function polyfs(...words) {
  const { stdout } = await promisify(execFile)(BINARY, words, { timeout: TIMEOUT_MS });
  return stdout.trim();
}

/** Runs a command that may fail. @param {string[]} words @returns {Promise<{ code: number, stdout: string, stderr: string }>} */
export const attempt = (...words) =>
  promisify(execFile)(BINARY, words, { timeout: TIMEOUT_MS }).then((done) => ({ code: 0, ...done }), (error) => error);

/** Repeats a check until it passes. @param {() => unknown} check */
export async function until(check) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await sleep(1000)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/** @param {ChildProcess} child @param {NodeJS.Signals} signal */
export async function end(child, signal = "SIGKILL") {
  child.ref();
  child.kill(signal);
  await once(child, "exit");
}

/** Cuts a node off from the other nodes and the waypoint, but not from HTTP. Returns the repair. @param {number} number */
export function partition(number) {
  const own = `meta skuid ${FIRST_USER + number}`;
  const rules = [`${own} tcp dport { 7790, 7791 }`, `${own} tcp sport 7791`, `ip daddr ${address(number)} tcp dport 7791`];
  execFileSync("nft", [`table ip partition { chain out { type filter hook output priority 0; ${rules.join(" drop; ")} drop; }; }`]);
  return () => execFileSync("nft", ["delete table ip partition"]);
}

/**
 * Starts a command, and waits until it prints `ready`.
 * @param {{ name: string, user?: number, env?: Record<string, string> }} host
 * @param {string} ready
 * @param {string[]} words
 */
export async function start({ name, user, env = {} }, ready, ...words) {
  const path = `${words[0]}-${children.length}.log`;
  const log = openSync(path, "w");
  const machine = words[0] === "node" ? ["--mount", "sh", "-c", WITH_BOOT_ID, `${path}.boot-id`] : [];
  const variables = Object.entries(env).map((pair) => pair.join("="));
  const asUser = user ? ["setpriv", `--reuid=${user}`, "--inh-caps=+dac_override", "--ambient-caps=+dac_override"] : [];
  const command = ["--uts", ...machine, "python3", "-c", WITH_HOST_NAME, name, "/usr/bin/env", ...variables, ...asUser, BINARY, ...words];
  const child = spawn("unshare", command, { stdio: ["ignore", log, log] });
  children.push(child);
  child.unref();
  const deadline = Date.now() + TIMEOUT_MS;
  while (!new RegExp(`^${ready} `, "m").test(readFileSync(path, "utf8"))) {
    if (child.exitCode !== null || Date.now() > deadline) throw new Error(readFileSync(path, "utf8"));
    await sleep(50);
  }
  return child;
}

/** Node 1 also serves the waypoint. @param {number} number @param {string} name @param {string} zone @param {string[]} more */
export function node(number, name, zone, ...more) {
  const flags = [`--listen=${address(number)}`, `--http=${address(number)}`, `--data=data-${number}`, `--zone=${zone}`, ...more];
  const role = number === 1 ? "--serve-waypoint" : "--join-only";
  return start({ name, user: FIRST_USER + number }, "ready", "node", ...flags, "--capacity=2GiB", role);
}

/** @param {string} host @param {string} volume @param {string} mountpoint */
export function mount(host, volume, mountpoint) {
  mkdirSync(mountpoint, { recursive: true });
  return start({ name: host }, "mounted", "mount", mountpoint, "--volume", volume);
}
