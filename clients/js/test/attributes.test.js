// Attributes, ids and delays, wherever a message is published or delivered.
import assert from "node:assert/strict";
import { test } from "node:test";

import { blobOf } from "../dist/blob/write.js";
import { ArgumentError, memoryStore } from "../dist/index.js";
import { Client, RequestFailedError } from "../dist/node.js";
import { a, b, direct, inSequence, Network, openPublisher, storedIn, topicOf } from "./support.js";

const attributes = { "content-type": "application/json", trace: "é😀" };
const shown = ({ text, attributes, id }) => ({ text, attributes, id });
const MARKED = blobOf("inner", { id: "inner" });

function clientOf(t, relay = direct(a), options = {}) {
  const client = new Client(relay, options);
  t.after(() => client.close({ flush: false }).catch(() => {}));
  return client;
}

test("subscribers, members and history have them, and the receipt names the message", async (t) => {
  const [client, topic] = [clientOf(t), topicOf(t)];
  await client.send(topic, "plain", { id: null, key: null });
  const receipt = await client.publish(topic, "{}", { attributes, id: "order-17" });
  await client.publish(topic, MARKED);

  const readers = [await client.subscribe(topic), await client.subscribe(topic, { group: "g", maxInFlight: 3 })];
  const three = async (reader) => [await reader.receive(), await reader.receive(), await reader.receive()];
  for (const messages of [...(await Promise.all(readers.map(three))), (await client.history(topic)).messages]) {
    const [plain, full, marked] = messages;
    assert.deepEqual([shown(plain), plain.header.blobLen], [{ text: "plain", attributes: {}, id: undefined }, 5]);
    assert.deepEqual(shown(full), { text: "{}", attributes, id: "order-17" });
    assert.deepEqual([receipt.seq, receipt.contentId], [2, full.header.contentId]);
    assert.deepEqual([marked.payload, marked.id], [MARKED, undefined]);
  }
});

for (const [how, pack] of [
  ["alone", false],
  ["in a pack", true],
]) {
  test(`a key and a deletion reach every reader ${how}`, async (t) => {
    const [client, topic] = [clientOf(t, direct(a), { pack }), topicOf(t)];
    const sent = [
      { text: "first", key: "😀".repeat(256), deleted: false, attributes },
      { text: "", key: "gone", deleted: true, attributes: {} },
      { text: "", key: undefined, deleted: false, attributes: {} },
    ];
    await Promise.all([...sent.map(({ text, ...options }) => client.send(topic, text, options)), client.flush(topic)]);

    const readers = [await client.subscribe(topic), await client.subscribe(topic, { group: "g", maxInFlight: 3 })];
    const three = async (reader) => [await reader.receive(), await reader.receive(), await reader.receive()];
    for (const messages of [...(await Promise.all(readers.map(three))), (await client.history(topic)).messages]) {
      assert.deepEqual(
        messages.map(({ text, key, deleted, attributes }) => ({ text, key, deleted, attributes })),
        sent,
      );
      assert.ok(messages.every(({ packed }) => packed === pack));
    }
  });
}

test("what cannot be signed is refused before it is queued", async (t) => {
  const publisher = await openPublisher(t);
  const many = Object.fromEntries(Array.from({ length: 65 }, (_, index) => [`a${index}`, ""]));
  for (const options of [
    ...[{ "a=b": "" }, { "": "" }, { a: 1 }, { a: undefined }, { a: "\0" }, { a: "\ud800" }, many, new Map(), [], null]
      .concat({ a: "x".repeat(16_384) }, { a: "x".repeat(65_537) })
      .map((attributes) => ({ attributes })),
    ...["", 17, "é".repeat(128)].map((id) => ({ id })),
    ...["", 17, "\0", "😀".repeat(257)].map((key) => ({ key })),
    { attributes: { "luxrelay.key": "k" } },
    { deleted: true },
    { key: "k", deleted: true }, // its payload is not empty
    ...[-1, NaN, Infinity, "5"].map((delayMs) => ({ delayMs })),
  ]) {
    await assert.rejects(publisher.publish("x", options), ArgumentError, JSON.stringify(options).slice(0, 80));
  }
  await assert.rejects(publisher.send(new Uint8Array(2 * 1024 * 1024), { id: "a" }), /with any attributes/);
  assert.deepEqual(publisher.stats, { stored: 0, refused: 0, unknown: 0, pending: 0 });
});

test("too long a delay is given back with its options, and the later messages leave no gap", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a, b]) });
  const [first, options] = ["first".padEnd(200), { attributes, id: "17", delayMs: 300 * 86_400_000 }];
  await publisher.publish(first);

  const [late, next] = await Promise.allSettled([publisher.publish("late", options), publisher.publish("next")]);

  assert.match(late.reason.message, /half of the topic's time to live/);
  assert.deepEqual([late.reason.payloads, late.reason.options], [[new TextEncoder().encode("late")], [options]]);
  assert.deepEqual([next.value.seq, publisher.warnings], [2, []]);
  assert.deepEqual(await storedIn(a, publisher.lane), inSequence([first, "next"]));
});

test("a message that the next run sends keeps them", async (t) => {
  const [network, store] = [new Network(), memoryStore()];
  const publisher = await openPublisher(t, { relay: network.connect([a]), store });
  network.down.add(a);
  await publisher.send("{}", { attributes, id: "17", key: "k" });
  await publisher.close({ flush: false }).catch(() => {});

  const message = await (await clientOf(t, direct(a), { store }).subscribe(topicOf(t))).receive();

  assert.deepEqual([shown(message), message.key], [{ text: "{}", attributes, id: "17" }, "k"]);
});

test("a reply has attributes only if its request had", async (t) => {
  const [client, topic] = [clientOf(t), topicOf(t)];
  await client.serve(topic, ({ text, payload, attributes, acceptsAttributes }) => {
    if (text === "fail") throw new RequestFailedError("no");
    return text === "marked" ? MARKED : { payload, attributes: { ...attributes, accepts: `${acceptsAttributes}` } };
  });
  const ask = (payload, attributes) => client.request(topic, payload, { attributes, timeoutMs: 60_000 });

  assert.deepEqual((await ask("x", attributes)).attributes, { ...attributes, accepts: "true" });
  assert.deepEqual((await ask("x", {})).attributes, { accepts: "true" });
  assert.deepEqual(shown(await ask("x")), { text: "x", attributes: {}, id: undefined });
  for (const reply of [await ask("marked"), await ask("marked", {}), await ask(MARKED)]) {
    assert.deepEqual(reply.payload, MARKED);
  }
  await assert.rejects(ask("fail", attributes), { reason: "no" });
});
