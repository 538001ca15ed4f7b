import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";

import { ArgumentError, memoryStore, RefusedError, RemoteError, StoreError } from "../dist/index.js";
import { a, b, direct, eventually, frameOf, isLive, keyNumber, Network, numbered } from "./support.js";
import { openPublisher, openSubscriber, put, signed, take, untilEvent } from "./support.js";

const [alice, bob] = [keyNumber(1), keyNumber(2)];
const lineOf = (t, count) => numbered(count).map((text, index) => signed(t, alice, index + 1, text));
const spans = (subscriber) => subscriber.eventsOf("gap").map(({ first, last, reason }) => [first, last, reason]);

/** Returns a connection whose streams get these frames before `live`. */
function injecting(frames, relays = [a]) {
  const network = new Network();
  network.onFrame = (frame, relay) => (relay === a && isLive(frame) ? [...frames, frame] : [frame]);
  return network.connect(relays);
}

test("stored messages come first, then new ones", async (t) => {
  const publisher = await openPublisher(t);
  await publisher.publish("grüß dich");
  const subscriber = await openSubscriber(t);
  await publisher.publish(new Uint8Array());

  const seen = [];
  for await (const { text, sender, late } of subscriber) if (seen.push([text, sender, late]) === 2) break;
  assert.deepEqual(seen, [
    ["grüß dich", publisher.sender, false],
    ["", publisher.sender, false],
  ]);
  const waiting = subscriber.receive();
  await assert.rejects(subscriber.receive(), ArgumentError);
  await subscriber.close();
  assert.equal(await waiting, undefined);
});

test("a message with a KZG commitment is reported, and does not hold up its lane", async (t) => {
  const [first, second] = lineOf(t, 2);
  const { bytes, signature, feeProof } = first.header;
  bytes[1] |= 2;
  const hash = createHash("sha3-256").update(bytes.subarray(0, 106)).digest();
  bytes.set(alice.sign(hash), bytes.length - feeProof.length - 2 - signature.length);
  const withProofs = { ...first, payload: Buffer.concat([first.payload, Buffer.alloc(97, 1)]) };
  const subscriber = await openSubscriber(t, { relay: injecting([frameOf(withProofs), frameOf(second)]) });

  assert.deepEqual(await take(subscriber, 1), ["message 2"]);
  assert.deepEqual(spans(subscriber), [[1, 1, "unverifiable"]]);
});

test("an outage loses and repeats nothing, also of a lane that began during it", async (t) => {
  const [old, ...fresh] = lineOf(t, 3);
  await put(a, old);
  const network = new Network();
  const subscriber = await openSubscriber(t, { relay: network.connect([a]), start: "latest" });
  await put(a, fresh[0]);
  assert.deepEqual(await take(subscriber, 1), ["message 2"]);
  network.stop(a);
  await untilEvent(subscriber, "disconnected");
  await put(a, fresh[1], signed(t, bob, 1, "from bob"));
  network.down.clear();

  assert.deepEqual((await take(subscriber, 2)).sort(), ["from bob", "message 3"]);
  await untilEvent(subscriber, "reconnected");
});

test("a saved position repeats only the message that was not handled", async (t) => {
  const store = memoryStore();
  await put(a, ...lineOf(t, 4));
  const first = await openSubscriber(t, { store });
  await take(first, 2);
  await first.close();

  const second = await openSubscriber(t, { store, start: "latest" });
  assert.deepEqual(await take(second, 2), ["message 2", "message 3"]);
  await second.ack();
  await second.close();

  assert.deepEqual(await take(await openSubscriber(t, { store }), 1), ["message 4"]);
  assert.deepEqual(await take(await openSubscriber(t, { store, name: "other" }), 1), ["message 1"]);
});

test("latest is the moment of the first run, even in an empty topic", async (t) => {
  const store = memoryStore();
  await (await openSubscriber(t, { store, start: "latest" })).close();
  await put(a, ...lineOf(t, 1));
  assert.deepEqual(await take(await openSubscriber(t, { store, start: "latest" }), 1), ["message 1"]);
});

test("saving a position does not cost a write of all lanes for each message", async (t) => {
  const [store, sizes] = [memoryStore(), []];
  const counting = {
    ...store,
    set: (name, text) => (sizes.push(JSON.parse(text).lanes.length), store.set(name, text)),
  };
  await put(a, ...numbered(70).map((text, index) => signed(t, keyNumber(index), 1, text)));
  const first = await openSubscriber(t, { store: counting });
  await take(first, 70);
  await first.ack();
  await first.close();

  assert.equal(sizes.filter((lanes) => lanes > 64).length, 1);
  await untilEvent(await openSubscriber(t, { store }), "live");
});

test("a damaged position is an error; while it cannot be saved, messages come and only ack fails", async (t) => {
  await put(a, ...lineOf(t, 2));
  await assert.rejects(openSubscriber(t, { store: { ...memoryStore(), get: async () => "[]" } }), StoreError);
  const store = memoryStore();
  const subscriber = await openSubscriber(t, { store });
  await take(subscriber, 1);
  const { set } = store;
  store.set = () => Promise.reject(new Error("disk full"));
  assert.deepEqual(await take(subscriber, 1), ["message 2"]);
  await assert.rejects(subscriber.ack(), /disk full/);
  let writes = 0;
  store.set = (...values) => (writes++, set(...values));
  await eventually(async () => (await subscriber.receive(50), writes));
  assert.match(
    subscriber
      .eventsOf("unsaved")
      .map(({ error }) => error.message)
      .join("|"),
    /^[^|]*disk full[^|]*$/,
  );
  await subscriber.close();
  await put(a, signed(t, alice, 3, "message 3"));
  assert.deepEqual(await take(await openSubscriber(t, { store }), 1), ["message 3"]);
});

test("a gap is reported, saved, and filled late and once", async (t) => {
  const [one, two, three, four, five] = lineOf(t, 5);
  const store = memoryStore();
  await put(a, one, four);
  const first = await openSubscriber(t, { store });
  assert.deepEqual(await take(first, 2), ["message 1", "message 4"]);
  assert.deepEqual(spans(first), [[2, 3, "missing"]]);
  await put(a, two);
  const { text, late } = await first.receive();
  assert.deepEqual([text, late], ["message 2", true]);
  await first.ack();
  await first.close();

  await put(a, three);
  const second = await openSubscriber(t, { store });
  assert.deepEqual(await take(second, 1), ["message 3"]);
  await put(a, five);
  assert.deepEqual(await take(second, 1), ["message 5"]);
});

test("a message that the stream omits without notice is a gap, and is fetched", async (t) => {
  const line = lineOf(t, 3);
  await put(a, ...line);
  const network = new Network();
  const frames = [line[0], line[0], line[2]].map((message) => frameOf(message));
  network.onFrame = (frame) => (typeof frame === "string" ? [frame] : frames.splice(0));
  const subscriber = await openSubscriber(t, { relay: network.connect([a]) });
  assert.deepEqual(await take(subscriber, 3), ["message 1", "message 3", "message 2"]);
  assert.deepEqual(spans(subscriber), [[2, 2, "missing"]]);
});

test("a gap that expires is reported again, and no longer asked for", async (t) => {
  const [one, , three] = lineOf(t, 3);
  await put(a, one, three);
  const [network, store] = [new Network(), memoryStore()];
  const head = { namespaceId: one.header.namespaceId, latestSeq: 3, contiguousSeq: 3, floorSeq: 2, latestTimestamp: 0 };
  network.onRequest = (url) => (url.endsWith(head.namespaceId) ? Response.json(head) : undefined);
  const saved = [];
  const watched = { ...store, set: (name, text) => (saved.push(JSON.parse(text).lanes), store.set(name, text)) };
  const subscriber = await openSubscriber(t, { relay: network.connect([a]), store: watched });
  await take(subscriber, 2);
  await untilEvent(subscriber, "gap", 2);

  assert.deepEqual(spans(subscriber), [
    [2, 2, "missing"],
    [2, 2, "expired"],
  ]);
  assert.deepEqual(saved.at(-1)[0][3], []);
});

test("a payload that the relay lacks at first is fetched, at once or later", async (t) => {
  const line = lineOf(t, 3);
  await put(a, ...line);
  const network = new Network();
  const frames = line.map(({ header }) => frameOf({ header, payload: Buffer.alloc(0) }, 0));
  network.onFrame = (frame) => (typeof frame === "string" ? [frame] : frames.splice(0));
  const absent = Response.json({ code: "gateway.absent" }, { status: 404 });
  network.onRequest = (url) => (url.endsWith(line[1].header.blobCommitment) ? absent : undefined);
  const subscriber = await openSubscriber(t, { relay: network.connect([a]) });
  assert.deepEqual((await take(subscriber, 3)).sort(), numbered(3));
  assert.deepEqual(spans(subscriber), [[2, 2, "coming"]]);
});

test("sequences that were signed again after a lost store are delivered", async (t) => {
  const store = memoryStore();
  await put(a, ...lineOf(t, 3));
  const first = await openSubscriber(t, { store });
  await take(first, 3);
  await first.ack();
  await first.close();
  await put(b, signed(t, alice, 1, "signed again", { timestamp: Date.now() + 1 }));

  const second = await openSubscriber(t, { relay: direct(b), store });
  assert.deepEqual(await take(second, 1), ["signed again"]);
  assert.ok(second.eventsOf("beyond").some(({ anew }) => anew));
});

test("candidates for one sequence of the topic itself survive a restart between them", async (t) => {
  const { namespace } = signed(t, alice, 1, "");
  await put(
    a,
    signed(t, alice, 1, "alice", { namespaceId: namespace }),
    signed(t, bob, 1, "bob", { namespaceId: namespace }),
  );
  const [store, texts] = [memoryStore(), []];
  for (let run = 0; run < 2; run++) {
    const subscriber = await openSubscriber(t, { store });
    texts.push(...(await take(subscriber, 1)));
    await subscriber.ack();
    await subscriber.close();
  }
  assert.deepEqual(texts.sort(), ["alice", "bob"]);
  await untilEvent(await openSubscriber(t, { store }), "live");
});

test("a relay that is behind repeats nothing after a failover", async (t) => {
  const line = lineOf(t, 4);
  await put(a, ...line.slice(0, 3));
  await put(b, line[0]);
  const network = new Network();
  const subscriber = await openSubscriber(t, { relay: network.connect([a, b]) });
  await take(subscriber, 3);
  network.stop(a);
  await untilEvent(subscriber, "beyond");
  await put(b, ...line.slice(1));
  assert.deepEqual(await take(subscriber, 1), ["message 4"]);
});

test("a gap is filled from another relay, in order", async (t) => {
  const [one, two, three] = lineOf(t, 3);
  await put(a, one, three);
  await put(b, one, two);
  const subscriber = await openSubscriber(t, { relay: new Network().connect([a, b]) });
  assert.deepEqual(await take(subscriber, 3), numbered(3));
  assert.deepEqual(spans(subscriber), []);
});

test("a subscriber leaves a relay that answers but lacks messages", async (t) => {
  await put(b, ...lineOf(t, 1));
  const subscriber = await openSubscriber(t, { relay: new Network().connect([a, b], { timeoutMs: 500 }) });
  assert.deepEqual(await take(subscriber, 1), ["message 1"]);
});

test("a quiet stream is pinged, and a silent one is replaced", async (t) => {
  const network = new Network();
  const subscriber = await openSubscriber(t, { relay: network.connect([a], { timeoutMs: 200 }) });
  await eventually(() => network.sockets.some(({ sent }) => sent.filter(({ type }) => type === "ping").length > 1));
  network.silent.add(a);
  await untilEvent(subscriber, "disconnected");
  network.silent.clear();
  await put(a, ...lineOf(t, 1));
  assert.deepEqual(await take(subscriber, 1), ["message 1"]);
});

test("a slow reader bounds its buffer by closing the socket, and loses nothing", async (t) => {
  const line = lineOf(t, 20);
  const network = new Network();
  const padding = JSON.stringify({ type: "of a newer relay", padding: " ".repeat(2 ** 20) });
  const frames = line.flatMap((message) => [padding, frameOf(message)]);
  network.onFrame = (frame) => (isLive(frame) ? [...frames.splice(0), frame] : [frame]);
  const subscriber = await openSubscriber(t, { relay: network.connect([a]) });
  await eventually(() => network.sockets[0].real.readyState === 3);
  await put(a, ...line);

  assert.deepEqual(await take(subscriber, 20), numbered(20));
  assert.deepEqual(subscriber.eventsOf("disconnected"), []);
});

const forgeries = {
  "a changed payload": (t) => frameOf({ ...signed(t, alice, 1, "pay 1"), payload: Buffer.from("pay 9") }),
  "a changed header": (t) => {
    const message = signed(t, alice, 1, "forged");
    message.header.bytes[37] ^= 1;
    return frameOf(message);
  },
  "another key in a sender's lane": (t) => {
    return frameOf(signed(t, bob, 1, "forged", { namespaceId: signed(t, alice, 1, "").header.namespaceId }));
  },
  "a message of another topic": () => frameOf(signed({ name: "elsewhere" }, alice, 1, "forged")),
  "a truncated frame": (t) => frameOf(signed(t, alice, 1, "forged")).slice(0, 100),
  "text that is not JSON": () => "<html>",
  "a gap without numbers": () => '{"type": "gap", "namespaceId": "00", "first": "x"}',
};
for (const [name, forge] of Object.entries(forgeries)) {
  test(`${name} is rejected, and the next relay delivers the true message`, async (t) => {
    await put(b, ...lineOf(t, 1));
    const alone = await openSubscriber(t, { relay: injecting([forge(t)]) });
    await untilEvent(alone, "rejected", 2);
    assert.ok(alone.eventsOf("rejected")[0].error instanceof RemoteError);
    await alone.close();

    const subscriber = await openSubscriber(t, { relay: injecting([forge(t)], [a, b]) });
    assert.deepEqual(await take(subscriber, 1), ["message 1"]);
    assert.equal(subscriber.eventsOf("rejected")[0].relay, a.url);
  });
}

test("a subscription outlasts a forged message from its only relay", async (t) => {
  const forged = [forgeries["a changed payload"](t)];
  const subscriber = await openSubscriber(t, { relay: injecting(forged) });
  await untilEvent(subscriber, "rejected");
  forged.pop();
  await put(a, ...lineOf(t, 1));
  assert.deepEqual(await take(subscriber, 1), ["message 1"]);
});

test("a topic that the relay does not carry is an error", async (t) => {
  const subscriber = await openSubscriber(t, { relay: injecting(['{"type": "live", "notCarried": ["00"]}']) });
  await assert.rejects(
    subscriber.receive(),
    (error) => error instanceof RefusedError && /not carry/.test(error.message),
  );
});

test("an onEvent that throws loses no message", async (t) => {
  const onEvent = (event) => assert.notEqual(event.type, "gap");
  const subscriber = await openSubscriber(t, { relay: injecting([frameOf(lineOf(t, 2)[1])]), onEvent });
  await assert.rejects(subscriber.receive(), assert.AssertionError);
  assert.deepEqual(await take(subscriber, 1), ["message 2"]);
});
