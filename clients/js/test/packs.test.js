import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { memoryStore } from "../dist/store.js";
import { startRelay } from "./dev-relay.js";
import { a, keyNumber, loseRequest, Network, numbered, openPublisher, openSubscriber } from "./support.js";
import { direct, eventually, storedIn, strict } from "./support.js";

/** Receives until so many records have come; returns the messages. */
async function receive(subscriber, count) {
  const messages = [];
  while (messages.flatMap(({ records }) => records).length < count) messages.push(await subscriber.receive(60_000));
  return messages;
}

const textsOf = (messages) => messages.flatMap(({ records }) => records.map(({ text }) => text));

test("waiting records share signatures, and arrive in order", async (t) => {
  const [publisher, texts] = [await openPublisher(t, { pack: true }), numbered(20_000)];
  for (const text of texts) await publisher.send(text);
  await publisher.flush();
  const messages = await receive(await openSubscriber(t), texts.length);
  assert.deepEqual(textsOf(messages), texts);
  assert.ok(messages.length < 20 && messages.every(({ header }) => header.blobLen <= 49_152));
  assert.equal(publisher.stats.stored, texts.length);
});

test("other messages keep their place and their form", async (t) => {
  const publisher = await openPublisher(t, { pack: true });
  const options = [{ attributes: { a: "1" } }, undefined, { id: "id" }, { delayMs: 1 }, {}];
  await Promise.all([...options.map((each) => publisher.send("x", each)), publisher.publish("y")]);
  const messages = await receive(await openSubscriber(t), 6);
  assert.deepEqual(
    messages.map(({ packed, records }) => [packed, ...records.map(({ attributes }) => attributes)]),
    [[true, { a: "1" }, {}], [false, {}], [false, {}], [true, {}], [false, {}]], // prettier-ignore
  );
  const warn = t.mock.method(console, "warn", () => {});
  for (const message of messages) assert.equal(/lux\.pack\.1/.test(message.text), message.packed);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[1], /use message\.records/);
});

test("packs shrink to a relay's limit, and only the record that is too large fails", async (t) => {
  const [publisher, texts] = [await openPublisher(t, { relay: direct(strict), pack: true }), numbered(2000)];
  const large = new Uint8Array(9000);
  await Promise.all([...texts.slice(0, 1000), large, ...texts.slice(1000)].map((each) => publisher.send(each)));
  await assert.rejects(publisher.flush(), { payloads: [large] });
  assert.deepEqual(textsOf(await receive(await openSubscriber(t, { relay: direct(strict) }), 2000)), texts);
});

test("packs shrink to a limit that was lowered", async (t) => {
  const [folder, children] = [mkdtempSync(join(tmpdir(), "luxrelay-js-")), []];
  t.after(async () => {
    await Promise.all(children.filter((child) => child.kill("SIGKILL")).map((child) => once(child, "exit")));
    rmSync(folder, { recursive: true });
  });
  const low = await startRelay(folder, "low", { NODE_NETWORK_ID: "0a0b", STORE_BLOB_BYTES_MAX: 8192 }, children);
  const [network, texts] = [new Network(), numbered(4600).map((text) => text.padEnd(25))];
  const publisher = await openPublisher(t, { relay: network.connect([a, low]), pack: true });
  const ship = () => Promise.all([...texts.map((text) => publisher.send(text)), publisher.flush()]);
  await ship();
  await ship();
  network.stop(a);
  await publisher.publish("moved");
  await ship(); // two full packs, and a last one that the relay would take
  const messages = await receive(await openSubscriber(t, { relay: direct(low) }), 1 + texts.length);
  assert.deepEqual(textsOf(messages), ["moved", ...texts]);
});

test("an error gives back each record of a refused pack", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]), pack: true });
  network.onPublish.push(() => Response.json({ receipts: [{ verdict: "reject", code: 1003, reason: "no" }] }));
  await Promise.all([publisher.send("a", { attributes: { n: "1" } }), publisher.send("b")]);
  await assert.rejects(publisher.flush(), { options: [{ attributes: { n: "1" } }, {}] });
  assert.equal(publisher.stats.refused, 2);
});

test("the next publisher finishes the records that one has left in the store", async (t) => {
  const [network, store, key, texts] = [new Network(), memoryStore(), keyNumber(9), numbered(50)];
  const first = await openPublisher(t, { relay: network.connect([a]), store, key, pack: true });
  network.onPublish.push(...Array(1000).fill(loseRequest));
  await Promise.all(texts.slice(0, 25).map((text) => first.send(text)));
  await eventually(() => network.published.length);
  await Promise.all(texts.slice(25).map((text) => first.send(text)));
  await assert.rejects(first.close({ flush: false }));
  await (await openPublisher(t, { store, key })).close();
  assert.deepEqual(textsOf(await receive(await openSubscriber(t), 50)), texts);
  assert.equal((await storedIn(a, first.lane)).length, 2);
});
