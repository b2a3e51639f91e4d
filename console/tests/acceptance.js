// Follows a real cluster through failures in the console. Arguments: the paths of polyfs and Chromium.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdir, readFile, readdir, writeFile } from "node:fs/promises";
import { connect } from "node:net";
import { agree } from "./agreement.js";
import { address, attempt, end, mount, node, partition, polyfs, start, until } from "./cluster.js";
import { neglect } from "./neglected.js";
import { browser, heading, inspect, page, shows } from "./page.js";
import { startProxy } from "./proxy.js";
import { checkTypes } from "./types.js";
import { TOPIC, Webhook } from "./webhook.js";

/** @import { ChildProcess } from "node:child_process" */

const TOLERANCE = "Which machines may fail now";

/** @param {string} name */
const html = (name) => `"><img src=x onerror=alert('${name}')>`;

/** @param {number} number */
const url = (number) => `http://${address(number)}:7780/`;

/** @param {number} number @param {string} path @param {string} [token] */
const get = (number, path, token) => fetch(url(number) + path, { headers: token ? { Authorization: `Bearer ${token}` } : {} });

/** @param {number} number */
const open = (number) => page.goto(`${url(number)}#token=${token}`);

/** The first cluster, as one node shows it. @param {number} number */
const viewOf = (number) => ({ number, token, webhook, flags: [`--node=${address(number)}`] });

/** @param {string} name */
const row = (name) => page.getByRole("row").filter({ has: page.getByText(name, { exact: true }) });

/** @param {string} code */
const problem = (code) => page.locator(`.problem[data-code="${code}"]`).first();

const webhook = await Webhook.start();
let token = "";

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
  await mount(html("client"), "uploads", html("path"));
  await Promise.all([badClients(), writeFile(`${html("path")}/file`, Buffer.alloc(4 << 20, 1), { flush: true })]);
  await polyfs("backup", "create", "uploads", html("target"), "--passphrase-file=passphrase");
  await polyfs("snapshot", "create", "uploads", "before-upgrade");
  await logIn(token);
  // The disk of the working directory may have flaws.
  await until(async () => {
    const { code, stdout } = await attempt("status", "--check");
    assert.match(stdout, /fully replicated/);
    assert.equal(await page.innerText("h1:visible"), code === 0 ? "Healthy" : "Needs attention");
  });
  await shows(TOLERANCE, "The only known waypoint is on store-1", "store-3 may fail", `${html("host")} may fail`);
  await shows("Nodes", "rack-a", html("zone"), "of 2 GiB");
  await shows("Volumes", "4 MiB of 64 MiB", "of 5,000", "of 32 MiB", "before-upgrade", html("client"), html("path"));
  await shows("Volumes", html("target"), "unscheduled", / ago$/);
  await shows("Space", "before replication", "4 MiB");
  await shows("Events", /n\d|uploads/);
  await page.getByRole("img", { name: /Throughput.*peak of [1-9]/ }).waitFor();
  await page.getByRole("img", { name: /Latency.*peak of [0.]*[1-9]/ }).waitFor();
  await inspect("healthy");
}

async function webhookIsTested() {
  assert.match((await attempt("settings", "test", "webhook")).stderr, /the webhook is off/);
  assert.equal((await attempt("settings", "set", "webhook", TOPIC)).code, 2);
  webhook.isDown = true;
  await polyfs("settings", "set", "webhook", webhook.url);
  const failed = await attempt("settings", "test", "webhook");
  assert.deepEqual([failed.code, /responded with 500/.test(failed.stderr), failed.stderr.includes(TOPIC)], [1, true, false]);
  assert.match(await polyfs("status"), /warning: problems cannot be posted to the webhook/);
  await assertUrlIsHidden();
  webhook.isDown = false;
  await polyfs("settings", "test", "webhook");
  assert.ok(webhook.posts.some(({ message }) => message.includes("This is a test")));
  assert.equal(await polyfs("settings", "get", "webhook"), "on");
}

async function assertUrlIsHidden() {
  const commands = [["settings", "get"], ["events"], ["status"], ["doctor"]].map(async (words) => (await attempt(...words, "--json")).stdout);
  const routes = ["api/status", "metrics"].map(async (path) => (await get(1, path, token)).text());
  const logs = (await readdir(".")).filter((it) => it.endsWith(".log")).map((it) => readFile(it, "utf8"));
  for (const text of await Promise.all([...commands, ...routes, ...logs])) assert.ok(!text.includes(TOPIC), text);
}

async function volumesInTrouble() {
  await polyfs("volume", "create", "small", "--size=20M");
  const mounted = await mount("web-1", "small", "small");
  await until(() => assert.rejects(writeFile("small/file", Buffer.alloc(40 << 20, 1), { flush: true })));
  await end(mounted, "SIGTERM");
  await writeFile("guess", "guess", { mode: 0o600 });
  for (const volume of ["uploads", "small"]) {
    await assert.rejects(polyfs("backup", "create", volume, html("target"), "--passphrase-file=guess"));
  }
  for (let number = 1; number <= 57; number++) await polyfs("volume", "create", `app-${number}`);
  await agree(viewOf(1), "writes_lost", "backup_behind", "no_backup");
  await heading("Needs attention");
  await shows("Problems", "the first backup of small", "wrong passphrase", "57 volumes have no backup");
  assert.deepEqual([(await attempt("status")).code, (await attempt("status", "--check")).code > 0], [0, true]);
  const anonymous = await (await get(3, "metrics")).text();
  assert.match(anonymous, /^polyfs_cluster_problems\{code="writes_lost"/m);
  assert.doesNotMatch(anonymous, /uploads|small|'client'|'path'/);
  assert.match(await (await get(3, "metrics", token)).text(), /volume="uploads"/);
  await inspect("sixty-volumes");
}

async function tableWorks() {
  const names = () => page.locator(".volumes tbody b").allInnerTexts();
  assert.deepEqual([(await names()).length, ...(await names()).slice(0, 2)], [60, "app-1", "app-2"]);
  await page.setViewportSize({ width: 360, height: 800 });
  assert.ok(Number((await page.getByRole("region", { name: "Volumes" }).boundingBox())?.height) < 800);
  await row("uploads").getByText("1 more").click();
  for (const first of ["app-1", "uploads"]) {
    await page.getByRole("button", { name: "Last backup" }).click();
    assert.equal((await names())[0], first);
  }
  await page.getByLabel("Filter the volumes").pressSequentially("CLIENT");
  assert.deepEqual(await names(), ["uploads"]);
  assert.ok(await row("uploads").getByText(/^backup-/).isVisible(), "an open list has closed");
}

async function behindProxy() {
  const [proxy, expired] = [await startProxy(address(1)), await polyfs("console", "--valid-for=1s")];
  await page.goto(`${proxy.url}#token=${token}`);
  await heading("Needs attention");
  await until(async () => assert.equal((await get(1, "api/load", expired)).status, 401));
  await page.goto("about:blank");
  await page.goto(`${proxy.url}#token=${expired}`);
  await page.getByText("your login is kept").waitFor();
  await heading("Needs attention");
  proxy.isBroken = true;
  await page.getByText("A proxy responded with status 502").waitFor();
  assert.doesNotMatch(await page.innerText("body"), /Bad Gateway/);
  await inspect("proxy");
}

async function partitioned() {
  await open(3);
  await shows("Volumes", "uploads");
  const repair = partition(3);
  await heading("Unavailable");
  await shows("Problems", "files cannot be read or written: store-3 (n3) reaches 1 of 4 nodes");
  await shows("Volumes", /^old: last known/, "4 MiB of 64 MiB", / ago$/);
  await shows("Space", /^old: last known/);
  await inspect("partitioned");
  await until(() => assert.deepEqual(webhook.history("master_unreachable"), ["began"]));
  await until(() => assert.deepEqual(webhook.history("under_replicated"), ["began"]));
  repair();
  await until(() => assert.deepEqual(webhook.history("master_unreachable"), ["began", "ended"]));
  await polyfs("volume", "create", "scratch", "--replicas=1", "--disks=three");
  await shows(TOLERANCE, "store-3 must stay up", "scratch (store-3)");
  await polyfs("volume", "remove", "scratch", "--now");
}

/** The first node also has the only waypoint. @param {ChildProcess} first */
async function nodeKilled(first) {
  await open(2);
  await shows("Volumes", html("client"));
  await end(first);
  await heading("Degraded");
  await row("uploads").getByText(html("client")).waitFor();
  await agree(viewOf(2), "node_unreachable", "waypoint_unreachable");
  assert.deepEqual(webhook.history("writes_lost"), ["began"], "a new master has repeated a problem");
  await shows(TOLERANCE, "store-3 must stay up", `${html("host")} must stay up`);
  await shows("Problems", /^node store-1 \(n1\) at/, "new mounts and commands fail");
  assert.match(await page.locator(".zone li", { hasText: "store-1" }).innerText(), /unreachable[^]*MiB of 2 GiB[^]*last known fill/);
  await inspect("node-killed", { audit: true });
  await problem("node_unreachable").getByRole("button", { name: "Copy" }).click();
  assert.match(await page.evaluate(() => String(getSelection())), /^cd .* polyfs node .*--data=data-1/);
  await problem("waypoint_unreachable").getByRole("button", { name: "Copy" }).click();
  assert.equal(await page.evaluate(() => String(getSelection())), `polyfs waypoint --listen ${address(1)}:7790`);
}

/** Two nodes run, and one of them posts. */
async function quorumLost() {
  await page.goto(JSON.parse(await polyfs("console", "--json", "--http", address(2))).url);
  await heading("Unavailable");
  await until(() => assert.equal(page.url(), url(2), "the token stays in the address bar"));
  await page.getByText("2 of 4 nodes reachable").waitFor();
  await shows("Problems", /quorum/, /polyfs recover/);
  await agree(viewOf(2), "master_unreachable", "recovery_hint");
  assert.equal(await problem("recovery_hint").getByRole("button").count(), 0, "a command with a placeholder can be copied");
  assert.equal((await attempt("status", "--check", `--node=${address(2)}`)).code, 2);
  assert.equal((await get(2, "healthz")).status, 200);
  await inspect("quorum-lost");
  await page.getByRole("button", { name: "Log out" }).click();
  await heading("Log in");
}

/** @param {Awaited<ReturnType<typeof neglect>>} cluster */
async function neglected(cluster) {
  await open(cluster.number);
  await agree({ ...cluster, token }, "single_node", "node_nearly_full", "backup_behind");
  await shows("Problems", /is 90 days old/, "kubectl get nodes");
  await row("default").locator(".badge.warning", { hasText: "90 days ago" }).waitFor();
  await inspect("neglected");
}

async function withoutSecret() {
  await mkdir("mnt");
  await writeFile("up.toml", `http = "${address(5)}"\ndata = "up"`);
  await assert.rejects(polyfs("up", "mnt", "--config=up.toml", "--http", address(2)), /cannot listen at --http/);
  delete process.env.POLYFS_SECRET_FILE;
  const up = await start({ name: "laptop" }, "mounted", "up", "mnt", "--config=up.toml");
  await page.goto(url(5));
  await shows(TOLERANCE, "laptop must stay up");
  await shows("Volumes", "laptop");
  await inspect("single-node");
  await end(up, "SIGTERM");
  await page.getByText("Cannot reach this node").waitFor();
}

try {
  await writeFile("secret", await polyfs("secret", "new"), { mode: 0o600 });
  process.env.POLYFS_SECRET_FILE = "secret";
  await writeFile("passphrase", "open sesame", { mode: 0o600 });
  const first = await node(1, "store-1", "rack-a");
  const second = await node(2, html("host"), html("zone"));
  const third = await node(3, "store-3", "rack-c", "--tag=three");
  await node(4, "store-4", "rack-c", "--copy-only");
  token = await polyfs("console");
  await loggedOut();
  await healthy();
  const [other] = await Promise.all([neglect(), webhookIsTested(), volumesInTrouble()]);
  await neglected(other);
  await page.goto(url(1));
  await shows("Volumes", "1 more");
  await tableWorks();
  await behindProxy();
  await partitioned();
  await nodeKilled(first);
  // A survivor restarts, as after a power failure, and so never sees a master.
  await Promise.all([end(second), end(third)]);
  await node(2, html("host"), html("zone"));
  await quorumLost();
  await withoutSecret();
  assert.deepEqual(webhook.history("master_unreachable"), ["began", "ended", "began"]);
  checkTypes();
} catch (error) {
  console.error(await page.innerText("body"), webhook.posts.map(({ message }) => message));
  throw error;
} finally {
  await browser.close();
}
