// The stores that each release has written still open.
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { test } from "node:test";

import { Client, connect } from "../dist/index.js";
import { fileStore } from "../dist/node.js";
import { eventually, inSequence, storedIn, take } from "./support.js";

const STORED = resolve("../../tests/compat/stored");
const readJson = (...path) => JSON.parse(readFileSync(join(...path), "utf8"));
const scratch = () => mkdtempSync(join(tmpdir(), "luxrelay-js-"));

/** Runs today's relay in a folder of a release's fixture, an hour after that was written. */
async function relayOn(t, release, folder) {
  const root = scratch();
  execFileSync("tar", ["-xJf", join(STORED, `fixtures/${release}.tar.xz`), "-C", root]);
  const { writtenMs, [folder]: expected } = readJson(root, "expected.json");
  const shiftMs = writtenMs + 3_600_000 - Date.now();
  const cwd = join(root, folder);
  const env = { ...process.env, PYTHONPATH: join(STORED, "clock"), FIXTURE_CLOCK_SHIFT_NS: `${shiftMs}000000` };
  const python = resolve(process.env.PYTHON ?? "../../.venv/bin/python");
  const child = spawn(python, "-m luxrelay node run --config relay.toml".split(" "), { cwd, env, stdio: "ignore" });
  t.after(async () => {
    if (child.kill("SIGKILL")) await once(child, "exit");
    rmSync(root, { recursive: true });
  });
  await eventually(() => existsSync(join(cwd, "data/runtime.json")));
  const gateway = { url: `http://${readJson(cwd, "data/runtime.json").gateway}`, token: expected.tokens.app };
  const store = fileStore(join(cwd, "js-store"));
  const client = new Client(connect(gateway.url, gateway.token), { store, clock: () => Date.now() + shiftMs });
  return { gateway, client, store, expected };
}

/** CI takes only the first and the last, so that it does not grow with each release. */
const chosen = (releases) => (process.env.TEST_ALL_RELEASES ? releases : [releases[0], releases.at(-1)]);
const WITH_FLEET = ["f31dd203", "5c3ce7e3", "72fc6e31", "625272d3", "e0d429f9", "68c428c2", "4631d4eb", "d3d46012"];

for (const release of chosen(["e2253339", ...WITH_FLEET])) {
  test(`a store of ${release} gives its key, its unconfirmed message and its position`, async (t) => {
    const { gateway, client, store } = await relayOn(t, release, "applications");

    const { header } = await client.publish("/chat/1/room", "next");
    const subscriber = await client.subscribe("/jobs/1/work", { store });
    const texts = await take(subscriber, 3).finally(() => client.close());

    assert.deepEqual(await storedIn(gateway, header.namespaceId), inSequence(["stored", "pending", "next"]));
    assert.deepEqual(texts, ["job 4", "job 5", "job 6"]);
  });
}

for (const release of chosen(WITH_FLEET)) {
  test(`positions of ${release} go on after most of their lanes have expired`, async (t) => {
    const { client, store, expected } = await relayOn(t, release, "fleet");

    for (const topic of [{ pattern: "/fleet/**" }, "/jobs/1/work"]) {
      const subscriber = await client.subscribe(topic, { store });
      const texts = await take(subscriber, 3).finally(() => subscriber.close());
      assert.deepEqual(texts.sort(), expected.unread);
    }
    await client.close();
  });
}

test("a position of 4631d4eb goes on inside a partly erased pack", async (t) => {
  const { client, store, expected } = await relayOn(t, "4631d4eb", "records");
  const unread = [...expected.ids.keys()].filter((each) => each >= expected.read && !expected.erased.includes(each));

  const subscriber = await client.subscribe("/logs/1/app", { store });
  const texts = await take(subscriber, unread.length).finally(() => client.close());

  assert.deepEqual(
    texts,
    unread.map((each) => `line ${each}`),
  );
});
