import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { appendFileSync, mkdtempSync, readdirSync, rmSync, statSync, utimesSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { fileStore } from "../dist/node.js";
import { a, b, inSequence, keyNumber, numbered, openPublisher, openSubscriber, put } from "./support.js";
import { signed, signedPack, storedIn, take, topicOf } from "./support.js";

function folderOf(t) {
  const parent = mkdtempSync(join(tmpdir(), "luxrelay-store-"));
  t.after(() => rmSync(parent, { recursive: true }));
  return join(parent, "store");
}

/** Runs statements in another process, which has a `client` and a `topic`. */
function elsewhere(t, folder, relay, statements) {
  const program = `
    import { Client, connect } from "luxrelay";
    import { fileStore } from "luxrelay/node";
    const [topic, folder, url, token] = process.argv.slice(1);
    const client = new Client(connect(url, token), { store: fileStore(folder) });
    ${statements}`;
  const values = [topicOf(t), folder, relay.url, relay.token];
  return promisify(execFile)(process.execPath, ["--input-type=module", "-e", program, ...values]);
}

test("processes share a key and its sequences, in private files", async (t) => {
  const folder = folderOf(t);
  const statements = `let receipt;
    for (let n = 0; n < 10; n++) receipt = await client.publish(topic, "equal");
    console.log(receipt.header.namespaceId);`;
  const outputs = await Promise.all([a, b].map((relay) => elsewhere(t, folder, relay, statements)));

  const lane = outputs[0].stdout.trim();
  const stored = [...(await storedIn(a, lane)), ...(await storedIn(b, lane))].sort(([x], [y]) => x - y);
  assert.deepEqual(stored, inSequence(Array(20).fill("equal")));
  for (const name of [".", ...readdirSync(folder)]) assert.equal(statSync(join(folder, name)).mode & 0o077, 0);
});

test("a message of a process that was killed while sending it is stored by the next", async (t) => {
  const folder = folderOf(t);
  const statements = `await client.flush(topic);
    globalThis.fetch = () => process.kill(process.pid, "SIGKILL");
    await client.publish(topic, "orphan");`;
  await assert.rejects(elsewhere(t, folder, a, statements), { signal: "SIGKILL" });
  const [lock] = readdirSync(folder).filter((name) => name.endsWith("~lock"));
  utimesSync(join(folder, lock), 0, 0); // instead of waiting until it is stale

  const publisher = await openPublisher(t, { store: fileStore(folder) });
  assert.deepEqual(await storedIn(a, publisher.lane), [[1, "orphan"]]);
});

/** Stores two packs with plain messages between them; returns all texts. */
async function storedRecords(t) {
  const [key, texts] = [keyNumber(1), numbered(250)];
  const first = signedPack(t, key, 1, texts.slice(0, 100));
  const plain = texts.slice(100, 150).map((text, at) => signed(t, key, 2 + at, text));
  await put(a, first, ...plain, signedPack(t, key, 52, texts.slice(150)));
  return texts;
}

test("a killed subscriber gets only the message in progress again, also behind a torn line", async (t) => {
  const [folder, texts] = [folderOf(t), await storedRecords(t)];
  let from = 0;
  for (const last of [40, 120, 200]) {
    const statements = `for await (const { text } of await client.subscribe(topic, { store: fileStore(folder) })) {
      (await import("node:fs")).writeSync(1, text + " ");
      if (text === "${texts[last]}") process.kill(process.pid, "SIGKILL");
    }`;
    const stdout = texts.slice(from, last + 1).join(" ") + " ";
    await assert.rejects(elsewhere(t, folder, a, statements), { signal: "SIGKILL", stdout });
    from = last;
    for (const name of readdirSync(folder)) {
      if (name.endsWith("~lock")) utimesSync(join(folder, name), 0, 0);
      if (name.endsWith(".recent")) appendFileSync(join(folder, name), '\n{"format":1,"gene');
    }
  }
});

for (const ack of ["next", "explicit"]) {
  test(`a subscriber waits for the disk only in its own ack(), with ack: ${ack}`, async (t) => {
    const [store, texts] = [fileStore(folderOf(t)), await storedRecords(t)];
    const subscriber = await openSubscriber(t, { store, ack });
    const { mock } = t.mock.method(store, "set");
    for (let count = 0; count < 240; count++) {
      const message = await subscriber.receive(60_000);
      if (ack === "explicit") await message.ack();
    }
    assert.equal(mock.callCount(), 1);
    await subscriber.ack();
    assert.equal(mock.callCount(), 2);
    await subscriber.close();

    const next = await openSubscriber(t, { store });
    assert.deepEqual(await take(next, 10), texts.slice(240));
    await next.close();
  });
}

test("a process whose lock was taken writes nothing under it, and takes it again", async (t) => {
  const folder = folderOf(t);
  const [paused, other] = [fileStore(folder), fileStore(folder)];
  const release = await paused.lock("name", AbortSignal.timeout(60_000));
  // As if another process had found the lock stale during a pause of this one.
  utimesSync(join(folder, "name~lock"), 0, 0);
  await other.set("name.part", "the other's");
  const now = Date.now;
  t.mock.method(Date, "now", () => now() + 14_000);

  await assert.rejects(paused.set("name.part", "stale"), { code: "ECOMPROMISED" });
  await assert.rejects(paused.append("name.part", "stale"), { code: "ECOMPROMISED" });
  await paused.set("unrelated", "written");
  assert.equal(await other.get("name.part"), "the other's");
  await release();
  t.mock.restoreAll();
  const again = await paused.lock("name", AbortSignal.timeout(60_000));
  await paused.set("name.part", "fresh");
  await again();
  await paused.delete("unrelated");
  assert.deepEqual(await paused.names(), ["name.part"]);
});

test("a lock excludes others until it is released", async (t) => {
  const folder = folderOf(t);
  const release = await fileStore(folder).lock("name", AbortSignal.timeout(60_000));
  await assert.rejects(fileStore(folder).lock("name", AbortSignal.timeout(100)), { name: "TimeoutError" });
  await release();
  await (
    await fileStore(folder).lock("name", AbortSignal.timeout(60_000))
  )();
});
