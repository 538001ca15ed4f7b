// A publisher believes signatures, and goes on where an honest relay has none to show.
import assert from "node:assert/strict";
import { test } from "node:test";

import { decodeHeader } from "../dist/header.js";
import { plainEntry } from "../dist/entry.js";
import { Outbox } from "../dist/outbox.js";
import { Queued } from "../dist/queued.js";
import { memoryStore } from "../dist/store.js";
import { a, b, inSequence, keyNumber, Network, openPublisher, openSubscriber } from "./support.js";
import { put, signed, storedIn, strict } from "./support.js";

const key = keyNumber(7);
const forbidden = () => Response.json({ code: "gateway.scope" }, { status: 403 });
const emptyPage = () => new Response("", { headers: { "luxrelay-page": "{}" } });
const isRead = (url) => /namespaces\/\w+\/messages/.test(url);
const open = (t, network, relays, more) =>
  openPublisher(t, { relay: network.connect(relays), key, store: memoryStore(), ...more });

/** Has the next publishes stored, and answered with a code. */
function deny(network, code, times = 1, stores = true) {
  const receipt = { verdict: "ignore", stored: code === 1207, code, reason: "no" };
  const answer = async (forward) => {
    if (stores) await (await forward()).arrayBuffer();
    return Response.json({ receipts: [receipt] });
  };
  network.onPublish.push(...Array(times).fill(answer));
}

/** Returns the sequence of each distinct header that has left. */
function numbers({ published }) {
  const headers = published.map(({ body }) => decodeHeader(body.subarray(26, 26 + Buffer.from(body).readUInt16BE(20))));
  return [...new Map(headers.map(({ contentId, seq }) => [contentId, seq])).values()];
}

/** Changes the heads that a relay gives. */
function editHeads(network, liar, changes) {
  const others = network.onRequest;
  network.onRequest = async (url, relay) => {
    if (relay !== liar || !/namespaces\/\w+$/.test(url)) return others(url, relay);
    const head = await (await fetch(url, { headers: { Authorization: `Bearer ${relay.token}` } })).json();
    return Response.json({ ...head, ...changes });
  };
}

for (const code of [1208, 1003]) {
  test(`a message that is refused with ${code} and shown is stored`, async (t) => {
    const network = new Network();
    const publisher = await open(t, network, [a]);
    deny(network, code, 3);
    assert.equal((await publisher.publish("order")).seq, 1);
    assert.deepEqual(numbers(network), [1]);
  });

  for (const read of [forbidden, emptyPage]) {
    test(`after ${code} and ${read.name} the same bytes go to the next relay`, async (t) => {
      const network = new Network();
      const publisher = await open(t, network, [a, b]);
      network.onRequest = (url, relay) => (relay === a && isRead(url) ? read() : undefined);
      deny(network, code);
      await publisher.publish("order");
      await publisher.publish("next");
      assert.deepEqual(numbers(network), [1, 2]);
      assert.deepEqual(await storedIn(b, publisher.lane), inSequence(["order", "next"]));
    });
  }
}

test("what one relay calls erased is not signed again when the last answer blames its age", async (t) => {
  const network = new Network();
  const publisher = await open(t, network, [a, b]);
  const now = Date.now.bind(Date);
  deny(network, 1216, 1, false);
  network.onPublish.push(
    ...Array(2).fill(() => {
      t.mock.method(Date, "now", () => now() + 11_000);
      return Response.json({ receipts: [{ verdict: "ignore", code: 1008, reason: "old" }] });
    }),
  );
  await assert.rejects(publisher.publish("order"), /refused: no /);
  assert.deepEqual(numbers(network), [1]);
});

test("a duplicate at the next relay is ours if the first has got the bytes", async (t) => {
  const network = new Network();
  const publisher = await open(t, network, [a, b]);
  deny(network, 1211);
  deny(network, 1207);
  await publisher.publish("order");
  assert.deepEqual(numbers(network), [1]);
});

for (const status of [200, 429]) {
  test(`a relay that limits the rate for ever is left, status ${status}`, async (t) => {
    const network = new Network();
    const publisher = await open(t, network, [a, b]);
    const refusal = { verdict: "ignore", code: 1006, reason: "rate", retryAfterMs: 1 };
    const body = status === 200 ? { receipts: [refusal] } : { code: "gateway.rate", retryAfterMs: 1 };
    const now = performance.now.bind(performance);
    network.onPublish.push(
      () => Response.json(body, { status }),
      () => (t.mock.method(performance, "now", () => now() + 15_000), Response.json(body, { status })),
    );
    await publisher.publish("order");
    assert.deepEqual([numbers(network), await storedIn(b, publisher.lane)], [[1], [[1, "order"]]]);
  });
}

test("a relay that keeps reporting duplicates is left", async (t) => {
  const network = new Network();
  const publisher = await open(t, network, [a, b]);
  deny(network, 1207, 2);
  await publisher.publish("order");
  assert.deepEqual(await storedIn(b, publisher.lane), [[3, "order"]]);
});

for (const [name, code, read, more, signedAs] of [
  ["that shows nothing", 1208, emptyPage, {}, [1]],
  ["that reports duplicates", 1207, emptyPage, {}, [1, 2]],
  ["and a key that nobody shares", 1208, forbidden, { key: undefined }, [1]],
]) {
  test(`a lone liar ${name}`, async (t) => {
    const network = new Network();
    const publisher = await open(t, network, [a], more);
    network.onRequest = (url) => (isRead(url) ? read() : undefined);
    deny(network, code, 9);
    await assert.rejects(publisher.publish("order"), /may have been/);
    assert.deepEqual(numbers(network), signedAs);
  });
}

for (const mayRead of [true, false]) {
  test(`publishers with one key lose nothing, reading ${mayRead}`, async (t) => {
    const network = new Network();
    network.onRequest = (url) => (isRead(url) && !mayRead ? forbidden() : undefined);
    const publisher = await open(t, network, [a, b]);
    for (const seq of [1, 4]) {
      const theirs = [seq, seq + 1].map((each) => signed(t, key, each, "theirs"));
      for (const relay of [a, b]) await put(relay, ...theirs);
      assert.equal((await publisher.publish("order")).seq, seq + 2);
    }
    assert.equal((await storedIn(a, publisher.lane)).length, 6);
  });
}

test("a refusal of all relays leaves no gap", async (t) => {
  const network = new Network();
  const publisher = await open(t, network, [a, b]);
  deny(network, 1003, 3, false);
  await assert.rejects(publisher.publish("order"), { verdictCode: 1003 });
  await publisher.publish("next");
  assert.deepEqual(await storedIn(a, publisher.lane), inSequence(["next"]));
});

for (const [name, relays, changes, seq] of [
  ["a second relay's head without proof is not followed", [a, b], { latestSeq: 9 }, 3],
  ["nor is a first relay's", [b, a], { latestSeq: 1e6 }, 3],
  ["nor a lone relay's that shows an earlier end", [b], { latestSeq: 1e6 }, 3],
  ["a lone relay whose messages have expired is believed", [b], { latestSeq: 9, floorSeq: 9 }, 10],
]) {
  test(name, async (t) => {
    const earlier = [1, 2].map((each) => signed(t, key, each, "earlier"));
    for (const relay of [a, b]) await put(relay, ...earlier);
    const network = new Network();
    editHeads(network, b, changes);
    assert.equal((await (await open(t, network, relays)).publish("order")).seq, seq);
  });
}

test("a tie on signatures names both sides, for readers too", async (t) => {
  const message = new RegExp(`not bound at ${a.url}; bound to "closed" at ${strict.url}`);
  for (const opening of [openPublisher, openSubscriber]) {
    await assert.rejects(opening(t, { relay: new Network().connect([a, strict]) }), { message });
  }
});

test("most relays decide on signatures", async (t) => {
  const network = new Network();
  await (await open(t, network, [strict, a, b])).publish("order");
  assert.deepEqual(
    network.published.map(({ url }) => new URL(url).origin),
    [a.url],
  );
});

test("the client's own setting decides against its relay", async (t) => {
  const network = Object.assign(new Network(), { onLimits: (limits) => (limits.signing = "literal") });
  const publisher = await openPublisher(t, { relay: network.connect([strict], { boundNetwork: "closed" }) });
  assert.equal((await publisher.publish("order")).seq, 1);
});

test("messages behind one that another writer has displaced follow it", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]), key });
  const { header } = await publisher.publish("message 0");
  // As a relay answers that stores nothing behind a refused message.
  const receipts = [1208, 1002, 1002].map((code) => ({ verdict: "ignore", stored: false, code, reason: "refused" }));
  network.onPublish.push(async () => {
    await put(a, signed(t, key, 2, "another's", { timestamp: header.timestamp }));
    return Response.json({ receipts }, { status: 422 });
  });

  await Promise.all([1, 2, 3].map((number) => publisher.publish(`message ${number}`)));

  const texts = ["message 0", "another's", "message 1", "message 2", "message 3"];
  assert.deepEqual(await storedIn(a, publisher.lane), inSequence(texts));
});

for (const [name, aheadMs, unasked] of [
  ["proof of a later date keeps a sender at its relay", 200, []],
  ["a later date without proof is put to the other relays", 0, ["b"]],
]) {
  test(name, (t) => {
    const nowMs = Date.now();
    const sign = (_, seq, timestamp) => signed(t, key, seq, "order", { timestamp });
    const outbox = new Outbox(sign, () => nowMs, true, ["a", "b"]);
    outbox.follow({ latestSeq: 1, latestTimestamp: nowMs });
    outbox.take("queue", [plainEntry(new Queued({ payload: Buffer.from("order"), cell: Buffer.of(), delayMs: 0 }, 1))]);
    const refused = outbox.answered(outbox.batch(1), [{ stored: false, code: 1008 }], "a");
    const head = { latestSeq: 1, latestTimestamp: nowMs + 200 };

    assert.deepEqual(outbox.slotsToRead(refused, head, []), [1, 1]);
    outbox.shown(refused, [sign(undefined, 1, nowMs + aheadMs).header]);
    outbox.review(refused, { relay: "a", head, policyHash: refused[0].header.policyHash });

    assert.deepEqual(outbox.unasked, unasked);
    const [{ header }] = outbox.batch(1);
    assert.deepEqual([header.seq, header.timestamp], [2, nowMs + aheadMs]);
  });
}
