// Runs a real cluster in the working directory. Each process gets a host name, which needs root.

import { execFile, spawn } from "node:child_process";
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

/** Starts a command, and waits until it prints `ready`. @param {string} host @param {string} ready @param {string[]} words */
export async function start(host, ready, ...words) {
  const path = `${words[0]}-${children.length}.log`;
  const log = openSync(path, "w");
  const machine = words[0] === "node" ? ["--mount", "sh", "-c", WITH_BOOT_ID, `${path}.boot-id`] : [];
  const command = ["--uts", ...machine, "python3", "-c", WITH_HOST_NAME, host, BINARY, ...words];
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

/** Node 1 also serves the waypoint. @param {number} number @param {string} host @param {string} zone */
export function node(number, host, zone) {
  const flags = [`--listen=${address(number)}`, `--http=${address(number)}`, `--data=data-${number}`, `--zone=${zone}`];
  return start(host, "ready", "node", ...flags, "--capacity=2GiB", number === 1 ? "--serve-waypoint" : "--join-only");
}

/** @param {string} host @param {string} volume @param {string} mountpoint */
export function mount(host, volume, mountpoint) {
  mkdirSync(mountpoint, { recursive: true });
  return start(host, "mounted", "mount", mountpoint, "--volume", volume);
}
