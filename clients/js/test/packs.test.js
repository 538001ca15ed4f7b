import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { readExcerpt } from "../dist/blob/excerpt.js";
import { Client } from "../dist/index.js";
import { openPolicyHash } from "../dist/namespace.js";
import { memoryStore } from "../dist/store.js";
import { startRelay } from "./dev-relay.js";
import { a, keyNumber, loseRequest, Network, numbered, openPublisher, openSubscriber } from "./support.js";
import { direct, eventually, excerptWithout, put, signed, storedIn, strict, topicOf } from "./support.js";

async function receive(subscriber, count) {
  const messages = [];
  while (messages.length < count) messages.push(await subscriber.receive(60_000));
  return messages;
}

const textsOf = (messages) => messages.map(({ text }) => text);

/** Returns a network whose relay says this of packs in a topic's policy, and nothing else. */
function announcing(said) {
  const network = new Network();
  network.onRequest = async (url) => {
    if (!url.endsWith("/policy")) return undefined;
    return Response.json({ policyHashes: [openPolicyHash(url.split("/").at(-2))], ...said });
  };
  return network;
}

test("waiting records share signatures unasked, and arrive in order", async (t) => {
  const [publisher, texts] = [
    await openPublisher(t, { relay: announcing({ packs: true }).connect([a]) }),
    numbered(20_000),
  ];
  for (const text of texts) await publisher.send(text);
  await publisher.flush();
  await Promise.all(numbered(100).map((text) => publisher.send(text)));
  await publisher.flush();
  const messages = await receive(await openSubscriber(t), texts.length);
  assert.deepEqual(textsOf(messages), texts);
  assert.ok(messages.at(-1).header.seq < 600 && messages.every(({ header }) => header.blobLen <= 49_152));
  assert.equal(new Set(messages.map(({ header }) => header.contentId)).size, texts.length);
  assert.equal(publisher.stats.stored, texts.length + 100);
});

for (const [why, packs, options, count] of [
  ["the burst is short", true, {}, 100],
  ["the relay does not allow packs", undefined, {}, 300],
  ["the application forbids packs", true, { pack: false }, 300],
]) {
  test(`messages stay plain if ${why}`, async (t) => {
    const publisher = await openPublisher(t, { relay: announcing({ packs }).connect([a]), ...options });
    await Promise.all(numbered(count).map((text) => publisher.send(text)));
    assert.equal((await publisher.publish("last")).seq, count + 1);
  });
}

for (const [what, rateLimit, most] of [
  ["burst", { messagesPerSecond: 1000, bytesPerSecond: "1000000", burstMessages: 40 }, 40],
  ["rate", { messagesPerSecond: 25, bytesPerSecond: "1000000", burstMessages: 300 }, 25],
]) {
  test(`a pack stays within the ${what} of a policy`, async (t) => {
    const said = { packs: false, packsWithinBurst: true, policies: [{ encryptionMode: "plaintext", rateLimit }] };
    const publisher = await openPublisher(t, { relay: announcing(said).connect([a]) });
    await Promise.all(numbered(400).map((text) => publisher.send(text)));
    await publisher.flush();
    const messages = await receive(await openSubscriber(t), 400);
    assert.equal(Math.max(...messages.map(({ index }) => index ?? 0)) + 1, most);
  });
}

test("a busy sender that cannot pack says why, once", async (t) => {
  const warnings = [];
  const relay = announcing({ packObstacle: "the reason" }).connect([a]);
  const publisher = await openPublisher(t, { relay, onWarning: ({ message }) => warnings.push(message) });
  await Promise.all(numbered(300).map((text) => publisher.send(text)));
  await publisher.flush();
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /not packed.*: the reason$/);
});

test("a client that stays busy packs a few records of each topic, although it flushes", async (t) => {
  const client = new Client(direct(a));
  t.after(() => client.close());
  const topics = numbered(4).map((name) => `${topicOf(t)}/${name}`);
  const sendEach = (count) => Promise.all(topics.flatMap((topic) => numbered(count).map((x) => client.send(topic, x))));
  for (const count of [60, 10, 3, 1]) {
    await sendEach(count);
    await client.flush();
  }

  const { messages } = await client.history(topics[3], { limit: 100 });
  assert.deepEqual(
    messages.map(({ packed }) => packed),
    [...Array(60).fill(false), ...Array(13).fill(true), false],
  );
});

test("records gather between two requests, unless one is alone or a call waits", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]), pack: true });
  const sendTwo = () => Promise.all([publisher.send("x"), publisher.send("y")]);
  await publisher.publish("the first and longest".padEnd(1000));
  // From here on, only a call can end a pause.
  const setTimeout = globalThis.setTimeout;
  t.mock.method(performance, "now", () => 1e9);
  t.mock.method(globalThis, "setTimeout", (action, ms) => setTimeout(action, ms === 25 ? 60_000 : ms));

  for (const stored of [2, 3]) {
    await publisher.send("alone");
    await eventually(() => publisher.stats.stored === stored);
  }
  await sendTwo();
  await sleep(100);
  await sendTwo();
  assert.equal(network.published.length, 3);
  await publisher.flush();
  assert.equal(network.published.length, 4);
});

test("packs and other messages share a request", async (t) => {
  const network = announcing({ packFormat: 1 });
  const publisher = await openPublisher(t, { relay: network.connect([a]), pack: true });
  let requests = 0;
  network.onPublish = numbered(300).map(() => (forward) => (requests++, forward()));
  await Promise.all(numbered(300).map((text, n) => publisher.send(text, n % 3 ? {} : { id: text })));
  await publisher.flush();
  assert.ok(requests > 0 && requests < 20, `${requests} requests`);
  assert.deepEqual(textsOf(await receive(await openSubscriber(t), 300)), numbered(300));
});

test("what format 1 cannot hold keeps its place as a plain message", async (t) => {
  const publisher = await openPublisher(t, { relay: announcing({}).connect([a]), pack: true });
  const options = [{ attributes: { a: "1" } }, undefined, { id: "id" }, { delayMs: 1 }, {}];
  await Promise.all([...options.map((each) => publisher.send("x", each)), publisher.publish("y")]);
  const messages = await receive(await openSubscriber(t), 6);
  assert.deepEqual(
    messages.map(({ packed, index, attributes }) => [packed, index, attributes]),
    [[true, 0, { a: "1" }], [true, 1, {}], ...Array(4).fill([false, 0, {}])], // prettier-ignore
  );
  for (const message of messages) assert.deepEqual(message.records, [message]);
  assert.deepEqual(new Uint8Array(messages[1].payload.buffer), Uint8Array.of(120));
});

test("a pack that is signed again gets a second signature for its new header", async (t) => {
  const key = keyNumber(7);
  const publisher = await openPublisher(t, { key, pack: true });
  await put(a, signed(t, key, 1, "another writer's"));
  await Promise.all([publisher.send("x"), publisher.send("y"), publisher.flush()]);
  const [, { header }] = await receive(await openSubscriber(t), 3);
  const blob = await fetch(`${a.url}/v1/blobs/${header.blobCommitment}`, {
    headers: { Authorization: `Bearer ${a.token}`, Accept: "*/*;packs=2" },
  });
  const excerpt = excerptWithout({ header, payload: Buffer.from(await blob.arrayBuffer()) }, 0);
  assert.deepEqual([header.seq, readExcerpt(header, excerpt).map(Boolean)], [2, [false, true]]);
});

test("packs shrink to a relay's limit, and only the record that is too large fails", async (t) => {
  const [publisher, texts] = [await openPublisher(t, { relay: direct(strict), pack: true }), numbered(200)];
  const large = crypto.getRandomValues(new Uint8Array(9000));
  await Promise.all([...texts.slice(0, 100), large, ...texts.slice(100)].map((each) => publisher.send(each)));
  await assert.rejects(publisher.flush(), { payloads: [large] });
  assert.deepEqual(textsOf(await receive(await openSubscriber(t, { relay: direct(strict) }), 200)), texts);
});

test("packs shrink to a limit that was lowered", async (t) => {
  const [folder, children] = [mkdtempSync(join(tmpdir(), "luxrelay-js-")), []];
  t.after(async () => {
    await Promise.all(children.filter((child) => child.kill("SIGKILL")).map((child) => once(child, "exit")));
    rmSync(folder, { recursive: true });
  });
  const low = await startRelay(folder, "low", { NODE_NETWORK_ID: "0a0b", STORE_BLOB_BYTES_MAX: 8192 }, children);
  const [network, texts] = [announcing({}), numbered(4600).map((text) => text.padEnd(25))];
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
  await (await openPublisher(t, { store, key, pack: true })).close();
  assert.deepEqual(textsOf(await receive(await openSubscriber(t), 50)), texts);
  assert.equal((await storedIn(a, first.lane)).length, 2);
});
