// Follows a real cluster through failures in the console. Arguments: the paths of polyfs and Chromium.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdir, writeFile } from "node:fs/promises";
import { connect } from "node:net";
import { address, mount, node, polyfs, start } from "./cluster.js";
import { browser, heading, inspect, page, shows } from "./page.js";

/** @import { ChildProcess } from "node:child_process" */

const TOLERANCE = "Which machines may fail now";

/** @param {string} name */
const html = (name) => `"><img src=x onerror=alert('${name}')>`;

/** @param {number} number */
const url = (number) => `http://${address(number)}:7780/`;

/** @param {number} number @param {string} path @param {string} [token] */
const get = (number, path, token) => fetch(url(number) + path, { headers: token ? { Authorization: `Bearer ${token}` } : {} });

/** @param {ChildProcess} child @param {NodeJS.Signals} signal */
async function end(child, signal = "SIGKILL") {
  child.kill(signal);
  await once(child, "exit");
}

/** @param {string} token */
async function logIn(token) {
  await page.getByLabel("Login token").fill(token);
  await page.keyboard.press("Enter");
}

async function loggedOut() {
  await page.goto(url(1));
  await heading("Log in");
  assert.equal((await get(1, "api/status")).status, 401);
  await writeFile("other", await polyfs("secret", "new"), { mode: 0o600 });
  await assert.rejects(polyfs("console", "--secret-file=other"), { code: 1 });
  await logIn((await polyfs("console")).replace("login-A", "login-B"));
  await page.getByText("invalid or has expired").waitFor();
  assert.equal(await page.innerText("#dashboard"), "");
  await inspect("logged-out");
}

/** Completes when node 1 has closed all stalled connections. */
async function badClients() {
  const stalled = Array.from({ length: 300 }, () => connect(7780, address(1)).resume());
  const closed = Promise.all(stalled.map((socket) => once(socket, "close")));
  assert.equal((await get(1, "a".repeat(100000))).status, 431);
  assert.equal((await get(1, "metrics")).status, 200);
  await closed;
}

async function healthy() {
  await polyfs("volume", "create", "uploads", "--size=64MiB", "--files=5000", "--snapshot-limit=32MiB");
  const mounted = await mount(html("client"), "uploads", html("path"));
  await polyfs("snapshot", "create", "uploads", "before-upgrade");
  await Promise.all([badClients(), writeFile(`${html("path")}/file`, Buffer.alloc(4 << 20, 1), { flush: true })]);
  await writeFile("passphrase", "open sesame", { mode: 0o600 });
  await polyfs("backup", "create", "default", html("target"), "--passphrase-file=passphrase");
  const token = await polyfs("console");
  await logIn(token);
  await heading("Healthy");
  await shows(TOLERANCE, "The only known waypoint is on store-1", "store-3 may fail", `${html("host")} may fail`);
  await shows("Nodes", "rack-a", html("zone"), "of 2 GiB");
  await shows("Volumes", "4 MiB of 64 MiB", "of 5,000", "of 32 MiB", "before-upgrade", html("client"), html("path"));
  await shows("Space", "before replication", "4 MiB");
  await shows("Backups", "default", html("target"), "unscheduled", / ago$/);
  await writeFile("guess", "guess", { mode: 0o600 });
  await assert.rejects(polyfs("backup", "create", "default", html("target"), "--passphrase-file=guess"));
  await shows("Backups", "failing", "wrong passphrase");
  await shows("Events", /n\d|uploads/);
  await page.getByRole("img", { name: /Throughput.*peak of [1-9]/ }).waitFor();
  await page.getByRole("img", { name: /Latency.*peak of [0.]*[1-9]/ }).waitFor();
  await inspect("healthy");

  assert.match(await (await get(3, "metrics", token)).text(), /volume="uploads"/);
  const anonymous = await (await get(3, "metrics")).text();
  assert.match(anonymous, /^polyfs_/m);
  assert.doesNotMatch(anonymous, /uploads|'client'|'path'/);
  await end(mounted, "SIGTERM");
}

async function nodeKilled() {
  await heading("Degraded");
  await shows(TOLERANCE, "store-1 must stay up", `${html("host")} must stay up`);
  await shows("Nodes", "unreachable");
  await shows("Problems", /n3/);
  await inspect("node-killed", { audit: true });
  await page.getByRole("button", { name: "Copy" }).first().click();
  assert.match(await page.evaluate(() => String(getSelection())), /polyfs/);
}

async function quorumLost() {
  await page.getByText("Cannot reach this node").waitFor();
  await page.goto(JSON.parse(await polyfs("console", "--json", "--http", address(2))).url);
  await heading("Unavailable");
  assert.equal(page.url(), url(2), "the token stays in the address bar");
  await page.getByText("1 of 3 nodes reachable").waitFor();
  await shows("Problems", /quorum/, /polyfs recover/);
  assert.equal((await get(2, "healthz")).status, 200);
  await inspect("quorum-lost");
  await page.getByRole("button", { name: "Log out" }).click();
  await heading("Log in");
}

async function withoutSecret() {
  await mkdir("mnt");
  await writeFile("up.toml", `http = "${address(4)}"\ndata = "up"`);
  await assert.rejects(polyfs("up", "mnt", "--config=up.toml", "--http", address(2)), /cannot listen at --http/);
  delete process.env.POLYFS_SECRET_FILE;
  const up = await start("laptop", "mounted", "up", "mnt", "--config=up.toml");
  await page.goto(url(4));
  await shows(TOLERANCE, "laptop must stay up");
  await shows("Volumes", "laptop");
  await inspect("single-node");
  await end(up, "SIGTERM");
}

try {
  await writeFile("secret", await polyfs("secret", "new"), { mode: 0o600 });
  process.env.POLYFS_SECRET_FILE = "secret";
  const first = await node(1, "store-1", "rack-a");
  const second = await node(2, html("host"), html("zone"));
  const third = await node(3, "store-3", "rack-c");
  await loggedOut();
  await healthy();
  await end(third);
  await nodeKilled();
  // The survivor restarts, as after a power failure, and so never sees a master.
  await Promise.all([end(first), end(second)]);
  await node(2, html("host"), html("zone"));
  await quorumLost();
  await withoutSecret();
} catch (error) {
  console.error(await page.innerText("body"));
  throw error;
} finally {
  await browser.close();
}
