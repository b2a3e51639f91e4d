// A webhook on loopback. It reads each post as ntfy and as Slack do.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

/** @typedef {{ state: "began" | "ended", code: string, subject: string }} Change */
/** @typedef {{ text: string, title: string, message: string, problems: Change[] }} Post */

/** The secret part of its URL. */
export const TOPIC = "hidden-topic";

export class Webhook {
  /** @type {Post[]} */
  posts = [];
  isDown = false;
  url = "";

  static async start() {
    const webhook = new Webhook();
    const server = createServer(async (request, response) => {
      const [post, { headers }] = [/** @type {Post} */ (await json(request)), request];
      if (webhook.isDown) return void response.writeHead(500).end(`cannot serve ${request.url}`);
      assert.deepEqual([request.method, request.url, headers["content-type"]], ["POST", `/${TOPIC}`, "application/json"]);
      assert.deepEqual([headers["x-template"], headers["x-title"], headers["x-message"]], ["yes", "{{.title}}", "{{.message}}"]);
      assert.ok(post.message && Buffer.byteLength(post.message) <= 4096, post.message);
      assert.equal(post.text, `${post.title}\n${post.message}`.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;"));
      webhook.posts.push(post);
      response.end("ok");
    });
    await once(server.listen(0, "127.0.0.1").unref(), "listening");
    webhook.url = `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}/${TOPIC}`;
    return webhook;
  }

  /** What was posted about one code, in order. @param {string} code */
  history(code) {
    return this.posts.flatMap(({ problems }) => problems.filter((it) => it.code === code).map(({ state }) => state));
  }

  /** The problems that have begun and not ended. */
  open() {
    const latest = new Map(this.posts.flatMap(({ problems }) => problems.map((it) => [`${it.code} ${it.subject}`, it])));
    return [...latest.values()].filter(({ state }) => state === "began");
  }
}
