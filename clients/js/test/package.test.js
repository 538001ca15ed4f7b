// What the package exports, and the package inside a server's bundle, far from its node_modules.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { build } from "esbuild";

import { a, topicOf } from "./support.js";

const contents = `
import { Client, connect } from "luxrelay";
import { fileStore } from "luxrelay/node";
(async ([url, token, topic]) => {
  const store = fileStore("state");
  const client = new Client(connect(url, token, { timeoutMs: 60000 }), { store });
  await client.send(topic, "bundled");
  const subscriber = await client.subscribe(topic, { store });
  console.log((await subscriber.receive()).text);
  await client.close();
})(process.argv.slice(2));`;

for (const [format, name] of Object.entries({ esm: "bundle.mjs", cjs: "bundle.cjs" })) {
  test(`a bundle for Node works as ${format} without settings`, async (t) => {
    const cwd = mkdtempSync(join(tmpdir(), "luxrelay-js-"));
    t.after(() => rmSync(cwd, { recursive: true }));
    const stdin = { contents, resolveDir: process.cwd() };
    await build({ stdin, bundle: true, platform: "node", format, outfile: join(cwd, name) });

    const { stdout } = await promisify(execFile)(process.execPath, [name, a.url, a.token, topicOf(t)], { cwd });

    assert.equal(stdout, "bundled\n");
  });
}

test("the package exports exactly what its reference lists", () => {
  const page = readFileSync("../../docs/reference/typescript.md", "utf8");
  const [, table] = /^## Exports\n([^#]*)/m.exec(page);
  for (const [module, file] of Object.entries({ luxrelay: "index", "luxrelay/node": "node" })) {
    const row = table.split("\n").find((line) => line.startsWith(`| \`${module}\` |`));
    const listed = [...row.matchAll(/`(\w+)`/g)].map(([, name]) => name).filter((name) => name !== module);
    const clauses = [...readFileSync(`dist/${file}.d.ts`, "utf8").matchAll(/^export (?:type )?\{(.*)\}/gm)];
    const exported = clauses.flatMap(([, names]) => names.match(/\w+/g)).filter((name) => name !== "type");
    assert.deepEqual(exported.sort(), listed.sort());
  }
});
