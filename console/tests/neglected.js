// Prepares a second cluster of one node. It was a Swarm host 90 days ago, is now one of Kubernetes, and is nearly full.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { copyFile, mkdir, writeFile } from "node:fs/promises";
import { address, attempt, end, polyfs, start, until } from "./cluster.js";
import { Webhook } from "./webhook.js";

const NUMBER = 9;
const WAYPOINT = `--waypoint=${address(NUMBER)}`;

/** Starts the node from a host directory, as an agent does. @param {object} installation @param {Record<string, string>} [env] */
async function startNode(installation, env) {
  await mkdir("host/runtime/bin", { recursive: true });
  await copyFile("secret", "host/secret");
  const report = JSON.stringify({ name: "attic", installation, problems: [] });
  const files = { "runtime/bin/polyfs": "", "settings.json": "{}", "host-id": "1", "report.json": report };
  for (const [name, text] of Object.entries(files)) await writeFile(`host/${name}`, text);
  const flags = [`--listen=${address(NUMBER)}`, `--http=${address(NUMBER)}`, "--data=attic", "--capacity=256MiB", "--serve-waypoint"];
  return start({ name: "attic", env: { ...env, POLYFS_SECRET_FILE: `${process.cwd()}/host/secret` } }, "ready", "node", ...flags, WAYPOINT);
}

export async function neglect() {
  const LD_PRELOAD = execFileSync("faketime", ["-f", "+0", "printenv", "LD_PRELOAD"], { encoding: "utf8" }).trim();
  const past = { LD_PRELOAD, FAKETIME: "-90d", FAKETIME_DONT_FAKE_MONOTONIC: "1" };
  const old = await startNode({ Swarm: { dir: "/var/lib/polyfs-docker", service: "polyfs_agent" } }, past);
  await polyfs("backup", "create", "default", "old-backups", "--passphrase-file=passphrase", WAYPOINT);
  for (const command of ["status", "doctor"]) {
    await until(async () => assert.match((await attempt(command, WAYPOINT)).stdout, /\$ docker swarm join-token worker/));
  }
  await end(old, "SIGTERM");

  await startNode({ Kubernetes: { dir: "/var/lib/polyfs", namespace: "storage" } });
  const webhook = await Webhook.start();
  await polyfs("settings", "set", "webhook", webhook.url, WAYPOINT);
  await mkdir("attic-mount");
  const mounted = await start({ name: "attic" }, "mounted", "mount", "attic-mount", WAYPOINT);
  await writeFile("attic-mount/file", Buffer.alloc(236 << 20, 1), { flush: true });
  await end(mounted, "SIGTERM");
  return { number: NUMBER, webhook, flags: [WAYPOINT] };
}
