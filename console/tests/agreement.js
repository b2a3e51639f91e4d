// Checks that status, doctor, the page, the metrics and the webhook show the same problems.

import assert from "node:assert/strict";
import { address, attempt, until } from "./cluster.js";
import { page } from "./page.js";
import { sampleResponses } from "./types.js";

/** @import { Webhook } from "./webhook.js" */

/** These come and go with the machine's load. */
const TRANSIENT = /_slow |^(node_lagging|calls_wait_\w+|slow_uplinks|elections_pending) /;
/** Only doctor examines the machine that it runs on. */
const LOCAL_CHECKS = ["kernel", "fuse", "mounts"];

/** @param {{ code?: string | null, subject?: string }[]} problems */
const keys = (problems) => [...new Set(problems.map(({ code, subject }) => `${code} ${subject}`))].filter((it) => !TRANSIENT.test(it)).sort();

/**
 * Waits until all five lists are equal and have these codes.
 * @param {{ number: number, token: string, webhook: Webhook, flags: string[] }} view The node whose console is open, and the commands' flags.
 * @param {string[]} codes
 */
export async function agree({ number, token, webhook, flags }, ...codes) {
  /** @param {string} path */
  const get = (path) => fetch(`http://${address(number)}:7780/${path}`, { headers: { Authorization: `Bearer ${token}` } });
  /** @param {string[]} words */
  const query = async (...words) => JSON.parse((await attempt(...words, "--json", ...flags)).stdout);
  await until(() => assert.deepEqual(codes.filter((code) => !webhook.open().some((it) => it.code === code)), []));
  await until(async () => {
    const [status, doctor, metrics] = await Promise.all([query("status"), query("doctor"), get("metrics").then((it) => it.text())]);
    const series = metrics.matchAll(/^polyfs_cluster_problem_info\{code="(\w+)",severity="\w+",subject=(".*")\} 1/gm);
    const lists = {
      doctor: keys(doctor.checks.filter((/** @type {{ code: string | null, check: string }} */ it) => it.code && !LOCAL_CHECKS.includes(it.check))),
      metrics: keys([...series].map(([, code, subject]) => ({ code, subject: JSON.parse(subject) }))),
      page: keys(await page.locator(".problem").evaluateAll((all) => all.map((it) => ({ ...it.dataset })))),
      webhook: keys(webhook.open()),
    };
    // Without a master the volumes are unknown, so the webhook is told of no end.
    const expected = keys(status.problems);
    if (status.master === null) lists.webhook = lists.webhook.filter((it) => expected.includes(it));
    assert.deepEqual(lists, { doctor: expected, metrics: expected, page: expected, webhook: expected });
    assert.deepEqual(codes.filter((code) => !expected.some((it) => it.startsWith(`${code} `))), []);
  });
  await sampleResponses((name) => get(`api/${name}`));
}
