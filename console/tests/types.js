// Checks the page's types against the responses that it has received.

import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { join } from "node:path";

const PROJECT = join(import.meta.dirname, "..");
const TYPES = { status: "Status", load: "Load", snapshots: "Snapshots" };

/** @type {string[]} */
const samples = [];

/** @param {(name: string) => Promise<Response>} get */
export async function sampleResponses(get) {
  for (const [name, type] of Object.entries(TYPES)) {
    const constant = `${name}${samples.length}`;
    samples.push(`const ${constant} = ${await (await get(name)).text()} as const;\n${constant} satisfies Frozen<api.${type}>;`);
  }
}

export function checkTypes() {
  const head = [
    `import type * as api from ${JSON.stringify(join(PROJECT, "assets/api.ts"))};`,
    "type Frozen<T> = { readonly [K in keyof T]: Frozen<T[K]> };",
  ];
  writeFileSync("responses.mts", [...head, ...samples].join("\n"));
  const flags = "--ignoreConfig --noEmit --strict --allowImportingTsExtensions --module nodenext --skipLibCheck responses.mts";
  execFileSync(join(PROJECT, "node_modules/.bin/tsc"), flags.split(" "), { stdio: "inherit" });
}
