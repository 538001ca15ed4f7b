// Every reader gives one message for each record of a pack.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { memoryStore } from "../dist/index.js";
import { Client } from "../dist/node.js";
import { PackDeliveries } from "../dist/server/pack-deliveries.js";
import { PYTHON } from "./dev-relay.js";
import { a, b, direct, excerptWithout, frameOf, isLive, keyNumber, Network, numbered } from "./support.js";
import { openSubscriber, put, signed, signedPack, take, topicOf, untilEvent } from "./support.js";

const [LATE_AND_CONTESTED, EXCERPT] = [34, 64];
const texts = numbered(11);

/** Stores a pack of five, a plain message and another pack. */
async function stored(t, ...relays) {
  const key = keyNumber(1);
  const line = [
    signedPack(t, key, 1, texts.slice(0, 5)),
    signed(t, key, 2, texts[5]),
    signedPack(t, key, 3, texts.slice(6)),
  ];
  for (const relay of relays) await put(relay, ...line);
  return line;
}

async function receive(source, count) {
  const messages = [];
  while (messages.length < count) messages.push(await source.receive(60_000));
  return messages;
}

test("a position inside a pack repeats only the record in progress, also beside another open pack", async (t) => {
  await stored(t, a);
  const store = memoryStore();
  const read = async (count) => {
    const subscriber = await openSubscriber(t, { store });
    return take(subscriber, count).finally(() => subscriber.close());
  };
  assert.deepEqual(await read(3), texts.slice(0, 3));
  assert.deepEqual(await read(3), texts.slice(2, 5));
  assert.deepEqual(await read(4), texts.slice(4, 8));

  await put(a, signedPack(t, keyNumber(2), 1, ["x", "y", "z"]));
  const seen = [];
  for (let run = 0; run < 6; run++) seen.push((await read(2))[0]);
  seen.push(...(await read(1)));
  assert.deepEqual(seen.sort(), [...texts.slice(7), "x", "y", "z"].sort());
});

test("explicit acknowledgements move the position to the first record without one", async (t) => {
  await stored(t, a);
  const options = { store: memoryStore(), ack: "explicit" };
  const first = await openSubscriber(t, options);
  const messages = await receive(first, 9);
  for (const index of [2, 1, 7, 0, 0, 4, 5, 6]) await messages[index].ack();
  await first.close();

  const second = await openSubscriber(t, options);
  assert.deepEqual(await take(second, 5), texts.slice(3, 8));
  await second.ack();
  await second.close();

  assert.deepEqual(await take(await openSubscriber(t, options), 3), texts.slice(8));
});

test("pages have so many records, and each record's cursor leads to the ones before it", async (t) => {
  await stored(t, a);
  const client = new Client(direct(a));
  const { messages: all, cursor: end } = await client.history(topicOf(t), { limit: 11 });
  assert.deepEqual([all.map(({ text }) => text), end], [texts, undefined]);
  const cursors = all.map(({ cursor }) => cursor);
  assert.deepEqual([...new Set(cursors)].sort(), cursors);
  for (const [index, before] of cursors.entries()) {
    const { messages } = await client.history(topicOf(t), { limit: 3, before });
    assert.deepEqual(messages, all.slice(Math.max(0, index - 3), index));
  }
  for (const limit of [1, 2, 5]) {
    const found = [];
    let before;
    do {
      const page = await client.history(topicOf(t), { limit, before });
      found.unshift(...page.messages);
      before = page.cursor;
    } while (before);
    assert.deepEqual(found, all);
  }
});

test("a start with the last records is inside a pack, also for the next run", async (t) => {
  await stored(t, a);
  const options = { store: memoryStore(), start: { last: 8 } };
  await (await openSubscriber(t, options)).close();
  assert.deepEqual(await take(await openSubscriber(t, options), 8), texts.slice(3));
});

/** Returns a network in which some relays have these excerpts in place of a pack. */
function erasing(pack, excerpts) {
  const network = new Network();
  const recordAt = (relay) => Buffer.from(frameOf({ ...pack, payload: excerpts.get(relay) }, EXCERPT));
  /** Returns the parts of some binary messages before and after the pack. */
  const around = (data) => {
    const at = data.indexOf(pack.header.bytes);
    return at < 0
      ? undefined
      : [data.subarray(0, at - 43), data.subarray(at + pack.header.bytes.length + pack.payload.length)];
  };
  network.onFrame = (frame, relay) => {
    const parts = typeof frame !== "string" && excerpts.has(relay) && around(Buffer.from(frame));
    if (!parts) return [frame];
    const [before, after] = parts.map((each) => new Uint8Array(each).buffer);
    return [before, JSON.stringify({ type: "gap", rest: recordAt(relay).toString("base64") }), after];
  };
  network.onRequest = async (url, relay) => {
    if (!excerpts.has(relay) || !/\/(messages|history)\?/.test(url)) return undefined;
    const answer = await fetch(url, {
      headers: { ...network.requests.at(-1).headers, Authorization: `Bearer ${relay.token}` },
    });
    const body = Buffer.from(await answer.arrayBuffer());
    const parts = around(body);
    const headers = { "luxrelay-page": answer.headers.get("luxrelay-page") };
    return new Response(parts ? Buffer.concat([parts[0], recordAt(relay), parts[1]]) : body, { headers });
  };
  return network;
}

const erasedIn = (gaps) =>
  gaps.map(({ first, last, reason, erased, records }) => [first, last, reason, erased, records]);

for (const [what, atA, atB, erased] of [
  ["both relays have erased", [1, 4], [1, 4], [1, 4]],
  ["the relays differ on", [0, 1], [1, 2], [1]],
  ["only one relay calls erased", [1], undefined, []],
]) {
  test(`records that ${what}`, async (t) => {
    const [pack] = await stored(t, a, b);
    const excerpts = new Map([[a, excerptWithout(pack, ...atA)]]);
    if (atB) excerpts.set(b, excerptWithout(pack, ...atB));
    const relay = erasing(pack, excerpts).connect([a, b]);
    const left = texts.filter((_, index) => !erased.includes(index));
    const gaps = erased.length ? [[1, 1, "evicted", true, erased]] : [];

    const subscriber = await openSubscriber(t, { relay });
    assert.deepEqual([await take(subscriber, left.length), erasedIn(subscriber.eventsOf("gap"))], [left, gaps]);
    const page = await new Client(relay).history(topicOf(t));
    assert.deepEqual([page.messages.map(({ text }) => text), erasedIn(page.gaps)], [left, gaps]);
  });
}

for (const ack of ["auto", "explicit"]) {
  test(`the gap of a pack follows its records, also over a restart (${ack})`, async (t) => {
    const [pack] = await stored(t, a);
    const relay = erasing(pack, new Map([[a, excerptWithout(pack, 1)]])).connect([a]);
    const options = { relay, store: memoryStore(), ...(ack === "explicit" && { ack }) };
    const first = await openSubscriber(t, options);
    assert.deepEqual([await take(first, 4), first.eventsOf("gap")], [[texts[0], ...texts.slice(2, 5)], []]);
    await first.ack();
    await first.close();
    const second = await openSubscriber(t, options);
    assert.deepEqual(await take(second, 1), [texts[5]]);
    assert.deepEqual(erasedIn(second.eventsOf("gap")), [[1, 1, "evicted", true, [1]]]);
  });
}

test("a page ends after 10,000 records of other senders", async (t) => {
  const rows = Array(4000).fill("x");
  for (let seq = 1; seq <= 5; seq++) await put(a, signedPack(t, keyNumber(1), seq, rows));
  const network = new Network();
  const senders = [keyNumber(2).address];
  const page = await new Client(network.connect([a])).history(topicOf(t), { senders });
  assert.equal(network.requests.filter(({ url }) => url.includes("/history?")).length, 3);
  assert.ok(page.cursor);
});

test("a member keeps the packs that a relay counts on, and not all", (t) => {
  const [packs, payload] = [new PackDeliveries(), signedPack(t, keyNumber(1), 1, ["x"]).payload];
  const headers = numbered(400).map((_, number) => ({
    contentId: number.toString(16).padStart(64, "0"),
    blobLen: payload.length,
  }));
  for (const header of headers) packs.records(header, payload, [0]);
  assert.ok(headers.slice(-256).every((header) => packs.kept(header)));
  assert.equal(packs.kept(headers[0]), undefined);
});

test("an excerpt waits for a relay that is away", async (t) => {
  const [pack] = await stored(t, a, b);
  const excerpt = excerptWithout(pack, 1);
  const network = erasing(pack, new Map([[a, excerpt]]));
  network.down.add(b);
  const relay = network.connect([a, b]);
  const subscriber = await openSubscriber(t, { relay });
  assert.deepEqual(await take(subscriber, 6), texts.slice(5));
  assert.ok((await new Client(relay).history(topicOf(t))).incomplete);
  network.down.clear();
  assert.deepEqual(await take(subscriber, 5), texts.slice(0, 5));
});

for (const [what, erased] of [
  ["has erased too", [1]],
  ["has whole", []],
  ["is away for", [1]],
]) {
  test(`a displaced pack that the other relay ${what} loses only what none shows`, async (t) => {
    const [pack, network] = [signedPack(t, keyNumber(1), 1, texts.slice(0, 3)), new Network()];
    const excerpt = frameOf({ ...pack, payload: excerptWithout(pack, 1) }, LATE_AND_CONTESTED | EXCERPT);
    const rest = JSON.stringify({ type: "gap", rest: Buffer.from(excerpt).toString("base64") });
    network.onFrame = (frame) => (isLive(frame) ? [rest, frame] : [frame]);
    network.onRequest = (url, relay) => {
      const body = relay === b && !erased.length ? frameOf(pack) : excerpt;
      return url.includes("/history?") ? new Response(body, { headers: { "luxrelay-page": "{}" } }) : undefined;
    };
    if (what === "is away for") network.down.add(b);
    const subscriber = await openSubscriber(t, { relay: network.connect([a, b]) });
    const left = texts.slice(0, 3).filter((_, index) => !erased.includes(index));
    const gaps = erased.length ? [[1, 1, "evicted", true, erased]] : [];
    assert.deepEqual(await take(subscriber, left.length), left);
    await untilEvent(subscriber, "live");
    assert.deepEqual(erasedIn(subscriber.eventsOf("gap")), gaps);
  });
}

test("the gap of a sender that has begun again at 1 has all its expired messages", async (t) => {
  const [read, network] = [signed(t, keyNumber(1), 1, "read"), new Network()];
  const { namespaceId, timestamp } = read.header;
  const dates = { firstMs: timestamp + 1, newestMs: timestamp + 2 };
  const gap = JSON.stringify({ type: "gap", namespaceId, first: 1, last: 3, reason: "expired", ...dates });
  network.onFrame = (frame) => (isLive(frame) ? [gap, frame] : [frame]);
  await put(a, read);
  const subscriber = await openSubscriber(t, { relay: network.connect([a]) });
  await take(subscriber, 1);
  await untilEvent(subscriber, "live");
  assert.deepEqual(erasedIn(subscriber.eventsOf("gap")), [[1, 3, "expired", undefined, undefined]]);
});

test("a forged excerpt is rejected", async (t) => {
  const [pack] = await stored(t, a);
  const excerpt = excerptWithout(pack, 1);
  excerpt[excerpt.length - 1] ^= 1;
  const fooled = await openSubscriber(t, { relay: erasing(pack, new Map([[a, excerpt]])).connect([a]) });
  await untilEvent(fooled, "rejected");
  assert.match(fooled.eventsOf("rejected")[0].error.message, /has not signed this excerpt/);
});

test("a record that this client has sent is erased alone", async (t) => {
  const client = new Client(direct(a), { pack: true });
  t.after(() => client.close());
  await Promise.all([...texts.map((text) => client.send(topicOf(t), text)), client.flush(topicOf(t))]);
  const { header, index } = (await client.history(topicOf(t))).messages[7];
  const files = ["--config", a.config, "--key", join(dirname(a.config), "erase.key")];
  await promisify(execFile)(PYTHON, [
    "-m",
    "luxrelay",
    "node",
    "erase",
    ...files,
    "--message",
    header.contentId,
    "--yes",
  ]);
  const left = texts.filter((_, place) => place !== 7);
  const gaps = [[header.seq, header.seq, "evicted", true, [index]]];

  for (const topic of [topicOf(t), { pattern: topicOf(t) }]) {
    const subscriber = await openSubscriber(t, {}, topic);
    assert.deepEqual(await take(subscriber, 10), left);
    await untilEvent(subscriber, "gap");
    assert.deepEqual(erasedIn(subscriber.eventsOf("gap")), gaps);
  }
  const page = await client.history(topicOf(t));
  assert.deepEqual([page.messages.map(({ text }) => text), erasedIn(page.gaps)], [left, gaps]);
  const member = await client.subscribe(topicOf(t), { group: "g" });
  for (const text of left) {
    const job = await member.receive(60_000);
    assert.equal(job.text, text);
    await job.ack();
  }
});

test("a record of a pack is retried alone", async (t) => {
  await stored(t, a);
  const client = new Client(direct(a));
  t.after(() => client.close());
  const member = await client.subscribe(topicOf(t), { group: "g", maxInFlight: 4 });
  const runs = [];
  while (runs.length <= texts.length) {
    const job = await member.receive(60_000);
    runs.push(`${job.text}/${job.attempt}`);
    await (runs.at(-1) === `${texts[2]}/1` ? job.nak() : job.ack());
  }
  assert.deepEqual(runs.sort(), [...texts.map((text) => `${text}/1`), `${texts[2]}/2`].sort());
  assert.equal(await member.receive(100), undefined);
});

test("a pack whose records are not announced is no job", async (t) => {
  const [network, events] = [new Network(), []];
  await put(a, signedPack(t, keyNumber(1), 1, texts));
  network.onFrame = (frame) => (typeof frame === "string" && JSON.parse(frame).type === "records" ? [] : [frame]);
  const client = new Client(network.connect([a]));
  t.after(() => client.close());
  const member = await client.subscribe(topicOf(t), { group: "g", onEvent: (event) => events.push(event) });

  await untilEvent({ receive: (ms) => member.receive(ms), eventsOf: () => events }, "rejected");
  assert.match(events[0].error.message, /is a pack, and came without its records/);
});

test("pages of one record key have each of its records once", async (t) => {
  const client = new Client(direct(a), { pack: true });
  t.after(() => client.close());
  for (const round of ["a", "b"]) {
    for (let number = 0; number < 9; number++) await client.send(topicOf(t), round + number, { key: `k${number % 3}` });
    await client.flush();
  }
  const pages = [];
  let before;
  do {
    const page = await client.history(topicOf(t), { key: "k1", limit: 2, before });
    pages.unshift(page.messages.map((message) => message.text));
    before = page.cursor;
  } while (before);
  assert.deepEqual(pages.flat(), ["a1", "a4", "a7", "b1", "b4", "b7"]);
  assert.deepEqual(pages.at(-1), ["b4", "b7"]);
  await assert.rejects(client.history(topicOf(t), { key: "" }), /1 to 1024 bytes/);
});
