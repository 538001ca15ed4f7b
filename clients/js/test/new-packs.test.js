// Packs of format 2, which a new relay offers: compressed, and with ids, keys and delays.
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test } from "node:test";

import { PACK_BYTES_MAX, packHead, packOf, rowsOf } from "../dist/blob/pack.js";
import { Inbox } from "../dist/inbox.js";
import { Client } from "../dist/node.js";
import * as pageZstd from "../dist/zstd.js";
import { a, direct, keyNumber, Network, numbered, openSubscriber, put, signedPack, take, topicOf } from "./support.js";

const line = (n) => JSON.stringify({ order: n, customer: `c${(n * 7919) % 1000}`, status: "shipped" }).padEnd(130);
const shown = ({ text, id, key, attributes }) => ({ text, id, key, attributes });
const rowsWith = (payloads) => payloads.map((payload) => ({ payload, cell: new Uint8Array() }));

function clientOf(t, options) {
  const client = new Client(direct(a), options);
  t.after(() => client.close());
  return client;
}

/** Queues records together, and returns as many messages of the topic. */
async function roundTrip(t, client, records) {
  const topic = topicOf(t);
  await Promise.all([...records.map(({ text, ...options }) => client.send(topic, text, options)), client.flush(topic)]);
  const subscriber = await client.subscribe(topic);
  const messages = [];
  while (messages.length < records.length) messages.push(await subscriber.receive(60_000));
  return messages;
}

test("without options, records with keys and ids share few compressed messages", async (t) => {
  const records = numbered(8000).map((id, n) => ({ text: line(n), id, key: `é${n % 50}`, attributes: { n: `${n}` } }));

  const messages = await roundTrip(t, clientOf(t), records);

  assert.deepEqual(messages.map(shown), records);
  const sizes = [...new Map(messages.map(({ header }) => [header.seq, header.blobLen])).values()];
  assert.ok(sizes.length < 12 && sizes.every((size) => size <= PACK_BYTES_MAX), `${sizes}`);
});

test("a pack stays within its size when its records stop compressing", async (t) => {
  const texts = numbered(2000).map((_, n) => (n < 1000 ? "a".repeat(500) : randomBytes(150).toBase64()));

  const messages = await roundTrip(
    t,
    clientOf(t, { pack: true }),
    texts.map((text) => ({ text })),
  );

  assert.deepEqual(
    messages.map(({ text }) => text),
    texts,
  );
  assert.ok(messages.every(({ header }) => header.blobLen <= PACK_BYTES_MAX));
});

test("a lone record is a pack only if compression saves enough, and another delay starts another pack", async (t) => {
  const records = [
    { text: "a".repeat(100_000), delayMs: 1 },
    { text: "small", delayMs: 2 },
    { text: "x", delayMs: 3 },
    { text: "y", delayMs: 3 },
    { text: "z" },
  ];

  const messages = await roundTrip(t, clientOf(t, { pack: true }), records);

  assert.deepEqual(
    messages.map(({ header, packed, text }) => [header.seq, packed, text.length]),
    [[1, true, 100_000], [2, false, 5], [3, true, 1], [3, true, 1], [4, false, 1]], // prettier-ignore
  );
  assert.ok(messages[0].header.blobLen < 8000);
});

test("a group runs an id once, also inside a pack", async (t) => {
  const client = clientOf(t, { pack: true });
  const records = ["1", "2", "1", "3"].map((id, n) => ({ text: `${n}`, id }));
  assert.ok((await roundTrip(t, client, records)).every(({ packed }) => packed));

  const member = await client.subscribe(topicOf(t), { group: "g" });
  for (const id of ["1", "2", "3"]) {
    const job = await member.receive(60_000);
    assert.equal(job.id, id);
    await job.ack();
  }
  assert.equal(await member.receive(100), undefined);
});

test("the size of a compressed pack is rounded, and no less than a sixteenth of its records", () => {
  const sizeOf = (secret) => packOf(rowsWith([Buffer.alloc(2000), Buffer.from(secret)]), 2, true).length;
  assert.equal(sizeOf("a".repeat(40)), sizeOf(randomBytes(20).toHex()));

  const blob = packOf(rowsWith([Buffer.alloc(800_000)]), 2, true);
  assert.ok(blob.length > 50_000 && packHead(blob).body.isCompressed && rowsOf(blob));
  assert.equal(packHead(blob.subarray(0, 49_000)), undefined);
});

test("the page's bundle reads compressed packs without WebAssembly", async (t) => {
  const texts = numbered(1000).map((_, n) => line(n));
  await put(a, signedPack(t, keyNumber(1), 1, texts, 2));
  const { mock } = t.mock.method(WebAssembly, "instantiate");
  const page = await import("../dist/luxrelay.min.js");
  const client = new page.Client(page.connect(a.url, a.token, { timeoutMs: 60_000, connectMs: 60_000 }));
  t.after(() => client.close());

  assert.deepEqual(await take(await client.subscribe(topicOf(t)), texts.length), texts);
  assert.equal((await client.history(topicOf(t))).messages.at(-1).text, texts.at(-1));
  assert.equal(mock.callCount(), 0);
});

test("a page refuses a small frame that would expand to gigabytes", async () => {
  const size = 200_000;
  const rawBlock = [8 << 3, 0, 0, ...Array(8).fill(65)];
  // No literals, and 24,000 sequences of 65,539 bytes. Its tables have one symbol each, so only the lengths take bits.
  const sequences = [0, 0x80 | (24_000 >> 8), 24_000 & 255, 0x54, 0, 0, 52, ...Array(48_000).fill(0), 1];
  const last = Buffer.alloc(3);
  last.writeUIntLE((sequences.length << 3) | 5, 0, 3);
  const head = Buffer.from("28b52ffda000000000", "hex");
  head.writeUInt32LE(size, 5);
  const frame = Uint8Array.from([...head, ...rawBlock, ...last, ...sequences]);

  await pageZstd.loadDecoder();

  assert.equal(pageZstd.expand(frame, size), undefined);
});

test("a relay sends a subscriber that does not read only so many records, however well they compress", async (t) => {
  const texts = Array(4096).fill("");
  const packs = numbered(40).map((_, n) => signedPack(t, keyNumber(1), n + 1, texts, 2));
  await put(a, ...packs);
  const network = new Network();
  let arrivedBytes = 0;
  network.onFrame = (frame) => ((arrivedBytes += frame.byteLength ?? 0), [frame]);
  const subscriber = await openSubscriber(t, { relay: network.connect([a]) });

  await take(subscriber, 1);
  await new Client(direct(a)).history(topicOf(t), { limit: 1 });

  assert.ok(40 * packs[0].payload.length < 2 ** 20, "by their bytes, all would fit the first credit");
  assert.ok(arrivedBytes < 9 * packs[0].payload.length, `${arrivedBytes / packs[0].payload.length} packs`);
  await take(subscriber, 40 * 4096 - 1);
});

test("a subscriber reads ahead by records, not by packs", (t) => {
  const inbox = new Inbox(t.signal);
  const pack = { type: "record", ...signedPack(t, keyNumber(1), 1, numbered(300), 2) };
  const isFullAfter = (change) => (change(), inbox.isFull);
  assert.deepEqual([() => inbox.put(pack), () => inbox.put(pack), () => inbox.shift()].map(isFullAfter), [
    false,
    true,
    false,
  ]);
});
