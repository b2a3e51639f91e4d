// A TLS proxy that serves a console under a path prefix.

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { request as forward } from "node:http";
import { createServer } from "node:https";

const PREFIX = "/storage/polyfs";

/** While `isBroken` is set, it responds with its error page. @param {string} host */
export async function startProxy(host) {
  const words = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy -keyout proxy.key -out proxy.crt";
  execFileSync("openssl", words.split(" "), { stdio: "ignore" });
  const proxy = { url: "", isBroken: false };
  const server = createServer({ key: readFileSync("proxy.key"), cert: readFileSync("proxy.crt") }, ({ url = "", headers }, response) => {
    const fail = () => response.writeHead(502, { "Content-Type": "text/html" }).end("<html><h1>Bad Gateway</h1></html>");
    if (proxy.isBroken || !url.startsWith(`${PREFIX}/`)) return void fail();
    const upstream = forward({ host, port: 7780, path: url.slice(PREFIX.length), headers, agent: false }, (reply) =>
      reply.pipe(response.writeHead(reply.statusCode ?? 502, reply.headers)),
    );
    upstream.on("error", () => response.destroy()).end();
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  proxy.url = `https://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}${PREFIX}/`;
  return proxy;
}
