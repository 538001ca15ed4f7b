import assert from "node:assert/strict";
import { test } from "node:test";

import { ArgumentError, Client, connect, memoryStore, StoreError, UnreachableError } from "../dist/index.js";
import * as support from "./support.js";
import { a, b, direct, inSequence, keyNumber, loseAnswer, loseRequest, Network, numbered } from "./support.js";
import { openPublisher, storedIn, strict, timeless } from "./support.js";

const refuse = (code, count = 1, more = {}) => {
  const receipt = { verdict: "ignore", stored: false, code, reason: `code ${code}`, ...more };
  return () => Response.json({ receipts: Array(count).fill(receipt) }, { status: 422 });
};

/** A clock that is a minute slow until a request is lost: as if the outage had lasted that long. */
function longOutage(network, lose) {
  let offsetMs = -60_000;
  network.onPublish.push((forward) => ((offsetMs = 0), lose(forward)));
  return () => Date.now() + offsetMs;
}

test("queued messages are stored in order, in few requests", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]) });
  for (const text of numbered(100)) await publisher.send(text);
  await publisher.close();

  assert.deepEqual(await storedIn(a, publisher.lane), inSequence(numbered(100)));
  assert.deepEqual(publisher.stats, { stored: 100, refused: 0, unknown: 0, pending: 0 });
  assert.ok(network.published.length <= 6);
  await assert.rejects(publisher.publish("late"), ArgumentError);
});

test("a lost answer, a lost request and a proxy's pages store a message once", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]), key: keyNumber(1) });
  const page = (status) => () => new Response("<html>", { status, headers: { "Content-Type": "text/html" } });
  network.onPublish.push(loseRequest, loseAnswer, page(404), page(200));

  const { header } = await publisher.publish("once");

  assert.equal(header.seq, 1);
  assert.deepEqual(await storedIn(a, publisher.lane), [[1, "once"]]);
  assert.equal(new Set(network.published.map(({ body }) => `${body}`)).size, 1);
  assert.equal(publisher.warnings.length, 1);
});

test("a request that the browser repeats by itself stores a message once", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]), key: keyNumber(1) });
  network.onPublish.push(async (forward) => (await (await forward()).text(), forward()));
  await publisher.publish("once");
  assert.deepEqual(await storedIn(a, publisher.lane), [[1, "once"]]);
});

test("a message that aged during an outage is signed again in its slot", async (t) => {
  const network = timeless();
  const publisher = await openPublisher(t, { relay: network.connect([a]), clock: longOutage(network, loseRequest) });
  await Promise.all(numbered(3).map((text) => publisher.publish(text)));
  assert.deepEqual(await storedIn(a, publisher.lane), inSequence(numbered(3)));
});

test("a wrong clock is refused by a relay that does not tell its time, and leaves no gap", async (t) => {
  let offsetMs = 3_600_000;
  const publisher = await openPublisher(t, { relay: timeless().connect([a]), clock: () => Date.now() + offsetMs });
  await assert.rejects(publisher.publish("early"), { code: "client.publish", verdictCode: 1008, message: /clock/ });
  await publisher.send("unnoticed");
  await assert.rejects(publisher.flush(), /an earlier message was refused/);
  offsetMs = 0;
  await publisher.publish("on time");
  assert.deepEqual(await storedIn(a, publisher.lane), [[1, "on time"]]);
});

test("a timeout drops nothing", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]), waitMs: 100 });
  network.down.add(a);
  await assert.rejects(publisher.publish("patient"), { verdictCode: 0, message: /stay queued.*1 pending/ });
  network.down.clear();
  await support.eventually(() => publisher.stats.stored);
  assert.deepEqual(await storedIn(a, publisher.lane), [[1, "patient"]]);
});

test("publishers of one store take turns, even at relays that are not connected", async (t) => {
  const store = memoryStore();
  const tabs = await Promise.all([a, b].map((relay) => openPublisher(t, { relay: direct(relay), store })));
  const write = async (tab) => {
    for (let count = 0; count < 10; count++) await tab.publish("the same text");
  };
  await Promise.all(tabs.map(write));

  assert.equal(tabs[0].sender, tabs[1].sender);
  const stored = [...(await storedIn(a, tabs[0].lane)), ...(await storedIn(b, tabs[0].lane))];
  assert.deepEqual(
    stored.sort(([x], [y]) => x - y),
    inSequence(Array(20).fill("the same text")),
  );
});

test("publishers of one key without a common store lose nothing at one relay", async (t) => {
  const nowMs = Date.now();
  const open = () => openPublisher(t, { key: keyNumber(1), clock: () => nowMs });
  const [first, second] = [await open(), await open()];
  await first.publish("equal");
  await second.publish("equal"); // the very same bytes at first
  await first.publish("different");
  assert.deepEqual(await storedIn(a, first.lane), inSequence(["equal", "equal", "different"]));
});

for (const lose of [loseAnswer, loseRequest]) {
  test(`the next publisher finishes what a closed one left: ${lose.name}`, async (t) => {
    const [store, network] = [memoryStore(), new Network()];
    const first = await openPublisher(t, { relay: network.connect([a]), store });
    network.onPublish.push((forward) => (network.down.add(a), lose(forward)));
    await first.send("left behind");
    await support.eventually(() => first.warnings.length);
    await assert.rejects(first.close({ flush: false }), /1 pending/);

    const second = await openPublisher(t, { store });
    await second.publish("next");
    assert.deepEqual(await storedIn(a, second.lane), inSequence(["left behind", "next"]));
  });
}

test("a relay that lost its store does not make a publisher reuse sequences", async (t) => {
  const store = memoryStore();
  await (await openPublisher(t, { store })).publish("before");
  const { header } = await (await openPublisher(t, { relay: direct(b), store })).publish("after");
  assert.equal(header.seq, 2);
});

test("opening continues behind the relay that is furthest", async (t) => {
  await support.put(b, support.signed(t, keyNumber(1), 1, "only at b"));
  const publisher = await openPublisher(t, { relay: new Network().connect([a, b]), key: keyNumber(1) });
  assert.equal((await publisher.publish("second")).header.seq, 2);
});

const failures = {
  "dies before it answers": (network) => network.onPublish.push((send) => (network.down.add(a), loseAnswer(send))),
  "is full": (network) => network.onPublish.push(refuse(1211)),
  "does not carry the topic": (network) => network.onPublish.push(refuse(1001)),
  "has a failing provider": (network) => network.onPublish.push(refuse(1214, 1, { retryAfterMs: 1000 })),
  "has no provider": (network) => network.onPublish.push(refuse(1214)),
  "answers garbage": (network) => network.onPublish.push(() => Response.json({ receipts: [7] })),
};
for (const [name, fail] of Object.entries(failures)) {
  test(`the same bytes go to the next relay when one ${name}`, async (t) => {
    const network = new Network();
    const publisher = await openPublisher(t, { relay: network.connect([a, b]) });
    fail(network);
    await publisher.publish("moved");
    assert.deepEqual(await storedIn(b, publisher.lane), [[1, "moved"]]);
    assert.equal(new Set(network.published.map(({ body }) => `${body}`)).size, 1);
  });
}

test("a silent relay is left", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a, b], { timeoutMs: 500 }) });
  network.silent.add(a);
  await publisher.publish("moved");
  assert.deepEqual(await storedIn(b, publisher.lane), [[1, "moved"]]);
});

test("a sequence that an absent relay may hold is never signed again", async (t) => {
  const network = timeless();
  let offsetMs = -60_000;
  const publisher = await openPublisher(t, { relay: network.connect([a, b]), clock: () => Date.now() + offsetMs });
  network.onPublish.push(() => (network.down.add(a), loseRequest()));
  network.onPublish.push(...Array(2).fill((forward) => ((offsetMs += 30_000), forward())));

  await assert.rejects(publisher.publish("in doubt"), /may have been stored/);
  await publisher.publish("next");

  assert.deepEqual(await storedIn(b, publisher.lane), [[2, "next"]]);
  assert.equal(publisher.stats.unknown, 1);
});

const peerIdOf = async (relay) => (await (await fetch(`${relay.url}/v1/limits`)).json()).replicaRelays[0];

test("a message counts as stored only with a fresh receipt of a trusted relay", async (t) => {
  const [network, trustedRelays] = [new Network(), [await peerIdOf(a)]];
  const publisher = await openPublisher(t, { relay: network.connect([a]), key: keyNumber(1), trustedRelays });
  let answer;
  network.onPublish.push(async (forward) => {
    answer = await (await forward()).json();
    return Response.json({ ...answer, storageReceipts: [] });
  });
  network.onPublish.push(() => Response.json(answer));

  const { storedBy } = await publisher.publish("signed for");

  assert.deepEqual(storedBy, trustedRelays);
  assert.equal(network.published.length, 3);
  assert.match(publisher.warnings[0].message, /0 of 1 relays/);
  assert.deepEqual(await storedIn(a, publisher.lane), [[1, "signed for"]]);
});

test("a message with too few replicas is not signed again when a relay has lost it", async (t) => {
  const [network, store] = [timeless(), memoryStore()];
  const trustedRelays = [await peerIdOf(a)];
  const first = await openPublisher(t, {
    relay: network.connect([a]),
    store,
    trustedRelays,
    clock: () => Date.now() - 60_000,
  });
  const receipt = { verdict: "accept", stored: true, code: 0, reason: "" };
  network.onPublish.push(() => (network.down.add(a), Response.json({ receipts: [receipt], storageReceipts: [] })));
  await first.send("on some relay");
  await support.eventually(() => first.warnings.length);
  await assert.rejects(first.close({ flush: false }));

  let offsetMs = 0;
  const second = await openPublisher(t, {
    relay: timeless().connect([a]),
    store,
    clock: () => Date.now() + (offsetMs += 8000),
  });

  assert.match(second.warnings.at(-1).message, /earlier run may have been stored/);
  assert.deepEqual(await storedIn(a, second.lane), []);
});

test("without options a receipt needs the signatures that the relay announces; an explicit 1 is sent", async (t) => {
  const [network, peers] = [new Network(), [await peerIdOf(a), await peerIdOf(b)]];
  let announced = { defaultReplicas: 2, replicaRelays: peers };
  network.onLimits = (limits) => Object.assign(limits, announced);
  const queryOf = async (options) => {
    const publisher = await openPublisher(t, { relay: network.connect([a]), ...options });
    await publisher.publish("x");
    return new URL(network.published.at(-1).url).search;
  };
  const receipt = { verdict: "accept", stored: true, code: 0, reason: "" };
  network.onPublish.push(() => (network.down.add(a), Response.json({ receipts: [receipt], storageReceipts: [] })));
  const publisher = await openPublisher(t, { relay: network.connect([a]) });
  await publisher.send("on one disk");
  await support.eventually(() => publisher.warnings.length);

  assert.match(network.published[0].url, /\?replicas=2&nonce=/);
  assert.match(publisher.warnings[0].message, /0 of 2 relays/);
  await assert.rejects(publisher.close({ flush: false }));
  network.down.clear();
  assert.equal(await queryOf({ replicas: 1 }), "?replicas=1");
  announced = {};
  assert.equal(await queryOf({}), "");
});

test("no clear text goes to a topic that is declared encrypted", async (t) => {
  const network = new Network();
  network.onRequest = async (url) => {
    if (!url.endsWith("/policy")) return undefined;
    const { headers } = network.requests.at(-1);
    const value = await (await fetch(url, { headers })).json();
    return Response.json({ ...value, policies: [{ encryptionMode: "plaintext" }, { encryptionMode: "tfhe" }] });
  };
  const options = { relay: network.connect([a]), key: keyNumber(1) };
  const clear = await openPublisher(t, { ...options, encrypted: ["/other/**"] });
  await assert.rejects(clear.publish("clear"), { verdictCode: 1003, message: /declares it encrypted \(tfhe\)/ });
  await clear.send("clear");
  await assert.rejects(clear.flush(), ({ payloads }) => payloads.length === 1);
  assert.deepEqual(network.published, []);

  await (await openPublisher(t, { ...options, encrypted: ["/test/**"] })).publish("cipher");
  assert.deepEqual(await storedIn(a, clear.lane), [[1, "cipher"]]);
  await assert.rejects(openPublisher(t, { encrypted: true }), ArgumentError);
});

test("more replicas than a relay has peers are refused before anything is stored", async (t) => {
  const publisher = await openPublisher(t, { replicas: 2 });
  await assert.rejects(publisher.publish("alone"), /replicas/);
  assert.deepEqual(await storedIn(a, publisher.lane), []);
});

test("bound signatures, a rate limit and small requests", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([strict]) });
  const texts = numbered(40).map((text) => text.padEnd(1000));
  const receipts = texts.map((text) => publisher.publish(text));
  await assert.rejects(publisher.publish(new Uint8Array(9000)), { verdictCode: 1108 });
  await Promise.all([...receipts, publisher.publish("last")]);

  assert.deepEqual(await storedIn(strict, publisher.lane), inSequence([...texts, "last"]));
  assert.ok(network.published.length < 60);
  const subscriber = await support.openSubscriber(t, { relay: direct(strict) });
  assert.deepEqual(await support.take(subscriber, 41), [...texts, "last"]);
});

test("a relay of another network gets no message", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a, strict], { boundNetwork: "" }) });
  network.onPublish.push(loseRequest);
  await publisher.publish("stays");
  assert.ok(network.published.every(({ url }) => url.startsWith(a.url)));
});

test("while its store fails a publisher sends nothing, and afterwards each message once", async (t) => {
  const [store, network] = [memoryStore(), new Network()];
  const publisher = await openPublisher(t, { relay: network.connect([a]), store });
  const { set } = store;
  store.set = () => Promise.reject(new Error("quota exceeded"));
  await assert.rejects(publisher.publish("unsaved"), /quota exceeded.*stay queued/);
  assert.deepEqual(network.published, []);
  store.set = set;
  await publisher.publish("next");
  assert.deepEqual(await storedIn(a, publisher.lane), inSequence(["unsaved", "next"]));
});

test("a damaged store is reported and not overwritten", async (t) => {
  const store = { ...memoryStore(), get: async () => "{", set: assert.fail };
  await assert.rejects(openPublisher(t, { store }), { code: "client.file", message: /64 hex digits/ });
  await assert.rejects(openPublisher(t, { store, key: keyNumber(1) }), StoreError);
});

test("opening gives up on a relay that is away", async (t) => {
  const network = new Network();
  network.down.add(a);
  await assert.rejects(openPublisher(t, { relay: network.connect([a], { connectMs: 200 }) }), UnreachableError);
});

test("bad arguments are refused before anything is sent", async (t) => {
  for (const relays of [[], "ftp://relay", "http://user:secret@relay", "http://", 7]) {
    assert.throws(() => connect(relays), ArgumentError);
  }
  assert.throws(() => connect("relay.example:9643", "token"), /in clear/);
  assert.throws(() => connect(a.url, "token\r\nHost: other"), ArgumentError);
  for (const topic of ["", "\ud800", "x".repeat(4097), undefined]) {
    await assert.rejects(new Client(direct(a)).publish(topic, ""), ArgumentError);
  }
  for (const options of [
    { relay: a.url },
    { key: "alice.pem" },
    { waitMs: 0 },
    { replicas: 17 },
    { trustedRelays: ["a"] },
  ]) {
    await assert.rejects(openPublisher(t, options), ArgumentError);
  }
  const publisher = await openPublisher(t);
  for (const payload of [{}, 7, new Uint8Array(2 ** 21 + 1)])
    await assert.rejects(publisher.send(payload), ArgumentError);
});

test("a key that others may have signs with the milliseconds of its relay", async (t) => {
  const nowMs = Date.now();
  const timestamps = [];
  for (const peerId of ["a", "b", "c"]) {
    const network = new Network();
    const replicaRelays = ["c", "a", "b"];
    network.onLimits = (limits, headers) => {
      Object.assign(limits, { peerId, replicaRelays });
      headers.delete("luxrelay-time"); // or it would correct the clock that stands still
    };
    const options = { relay: network.connect([a]), key: keyNumber(peerId.charCodeAt(0)), clock: () => nowMs };
    const publisher = await openPublisher(t, options);
    timestamps.push((await publisher.publish("equal")).header.timestamp);
  }

  assert.equal(timestamps.map((each) => each % 3).join(), "0,1,2");
  assert.ok(timestamps.every((each) => each >= nowMs && each < nowMs + 3));
});
