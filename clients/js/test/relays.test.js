// Several relays that disagree: about the time, the network, a lane's end, a gap or a sequence.
import assert from "node:assert/strict";
import { test } from "node:test";

import { decodeHeader } from "../dist/header.js";
import { Client, memoryStore } from "../dist/index.js";
import { a, b, eventually, frameOf, isLive, keyNumber, loseRequest, Network, numbered } from "./support.js";
import { openPublisher, openSubscriber, put, signed, storedIn, take, topicOf, untilEvent } from "./support.js";

const [alice, bob] = [keyNumber(1), keyNumber(2)];
const lineOf = (t, count, key = alice) => numbered(count).map((text, index) => signed(t, key, index + 1, text));
const spans = (subscriber) => subscriber.eventsOf("gap").map(({ first, last, reason }) => [first, last, reason]);
const headOf = (namespaceId, fields) =>
  Response.json({ namespaceId, latestSeq: 0, contiguousSeq: 0, latestTimestamp: 0, ...fields });
const isHead = (url) => /\/v1\/namespaces\/\w{40}$/.test(url);

for (const offsetMs of [45_000, -300_000]) {
  test(`a clock that is ${offsetMs} ms off is corrected, with one warning`, async (t) => {
    const options = { relay: new Network().connect([a]), clock: () => Date.now() + offsetMs };
    const publishers = [await openPublisher(t, options), await openPublisher(t, options)];
    for (const publisher of publishers) await publisher.publish("on time");
    assert.match(publishers.flatMap(({ warnings }) => warnings).join("|"), /^Error: this clock is \d+ s [^|]*$/);
  });
}

for (const offsetMs of [-3000, -600]) {
  test(`a clock that falls ${-offsetMs} ms behind is corrected too`, async (t) => {
    let errorMs = 0;
    const publisher = await openPublisher(t, { clock: () => Date.now() + errorMs });
    const other = await openPublisher(t, { clock: () => Date.now() + offsetMs });
    await publisher.publish("right");
    errorMs = offsetMs;
    for (const each of [other, publisher]) {
      const beforeMs = Date.now();
      const { header } = await each.publish("corrected");
      assert.ok(header.timestamp > beforeMs + offsetMs / 2 && header.timestamp <= Date.now() + 2);
    }
  });
}

test("a clock that changes while the publisher is open is corrected", async (t) => {
  let offsetMs = 0;
  const publisher = await openPublisher(t, { clock: () => Date.now() + offsetMs });
  for (const [index, next] of [3_600_000, -3_600_000, 0].entries()) {
    offsetMs = next;
    assert.equal((await publisher.publish("on time")).header.seq, index + 1);
  }
});

test("the time of one relay is no lower bound at another", async (t) => {
  const [network, store] = [new Network(), memoryStore()];
  network.onLimits = (_, headers, relay) => relay === a && headers.set("luxrelay-time", Date.now() + 25_000);
  network.down.add(b);
  const publisher = await openPublisher(t, { relay: network.connect([a, b]), store });
  const ahead = await publisher.publish("by the clock of a");

  const next = await openPublisher(t, { relay: new Network().connect([b]), store });
  assert.ok((await next.publish("at b")).header.timestamp <= Date.now());
  assert.ok(ahead.header.timestamp > Date.now());
});

const shifted = (aheadMs) =>
  Object.assign(new Network(), {
    onLimits: (_, headers, relay) => headers.set("luxrelay-time", Date.now() + (relay === a ? aheadMs() : 0)),
  });
const isOnTime = ({ header }) => Math.abs(header.timestamp - Date.now()) < 20_000;

for (const aheadMs of [60_000, -365 * 86_400_000]) {
  test(`a relay whose clock jumps by ${aheadMs} ms is left, and its time is not taken`, async (t) => {
    let jumpMs = 0;
    const network = shifted(() => jumpMs);
    const publisher = await openPublisher(t, { relay: network.connect([a, b]) });
    jumpMs = aheadMs;
    const receipts = [{ verdict: "ignore", stored: false, code: 1008, reason: "its clock" }];
    network.onPublish.push(() => Response.json({ receipts }));
    assert.ok(isOnTime(await publisher.publish("moved")));
    assert.deepEqual(await storedIn(b, publisher.lane), [[1, "moved"]]);
  });
}

test("a wrong clock takes the time of most relays, though another is nearer", async (t) => {
  const network = shifted(() => 300_000);
  const relay = network.connect([a, b, { ...b, url: b.url.replace("127.0.0.1", "localhost") }]);
  const publisher = await openPublisher(t, { relay, clock: () => Date.now() + 600_000 });
  assert.ok(isOnTime(await publisher.publish("on time")));
});

test("a wrong clock takes the time of the only relay that answers", async (t) => {
  const network = new Network();
  network.down.add(b);
  const publisher = await openPublisher(t, { relay: network.connect([a, b]), clock: () => Date.now() + 600_000 });
  assert.ok(isOnTime(await publisher.publish("on time")));
});

test("a relay with another network id gets no message, and one without an id does", async (t) => {
  for (const [networkId, expected] of [
    ["ffff", false],
    [undefined, true],
  ]) {
    const network = new Network();
    network.onLimits = (limits, _, relay) => relay === b && (limits.networkId = networkId);
    const publisher = await openPublisher(t, { relay: network.connect([a, b]) });
    network.onPublish.push(loseRequest);
    await publisher.publish("somewhere");
    assert.equal(network.published.at(-1).url.startsWith(b.url), expected);
  }
});

test("a key without a record waits for a relay that is refilling", async (t) => {
  const network = new Network();
  let asked = 0;
  await put(b, ...lineOf(t, 2));
  network.onRequest = (url, relay) => {
    if (isHead(url) && ++asked < 5 && relay === b) return headOf(url.slice(-40), { ready: false });
  };
  // Of three relays, any two that are ready have every message that two have acknowledged.
  const gone = { url: "http://127.0.0.1:1" };
  network.down.add(gone);
  const publisher = await openPublisher(t, { relay: network.connect([a, b, gone]), key: alice, replicas: 2 });

  await publisher.send("behind the two");
  await eventually(() => network.published.length);
  const { body } = network.published[0];
  assert.equal(decodeHeader(body.subarray(26, 26 + Buffer.from(body).readUInt16BE(20))).seq, 3);
});

test("without enough ready relays it warns and goes on", async (t) => {
  const network = new Network();
  network.onRequest = (url) => (isHead(url) ? headOf(url.slice(-40), { ready: false }) : undefined);
  const relay = network.connect([a, b], { timeoutMs: 600 });
  const { warnings } = await openPublisher(t, { relay, key: alice, replicas: 2 });
  assert.match(warnings[0].message, /only 0 of the 1 ready relays/);
});

test("an old message whose slot another has taken is signed again", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]), key: alice });
  const tooOld = { verdict: "ignore", stored: false, code: 1008, reason: "too old" };
  network.onPublish.push(async () => (await put(a, signed(t, alice, 1, "another's")), loseRequest()));
  network.onPublish.push(() => Response.json({ receipts: [tooOld] }, { status: 422 }));

  assert.equal((await publisher.publish("ours")).header.seq, 2);
});

test("a frozen relay is waited for once by all users of a connection", async (t) => {
  const network = new Network();
  const relay = network.connect([a, b], { timeoutMs: 1500 });
  const first = await openPublisher(t, { relay });
  network.silent.add(a);
  network.requests.length = 0;

  await first.publish("one");
  const second = await openPublisher(t, { relay, key: alice });
  await second.publish("two");
  await take(await openSubscriber(t, { relay }), 2);

  const asked = network.requests.filter(({ url }) => url.startsWith(a.url)).map(({ url }) => new URL(url).pathname);
  assert.deepEqual(asked, ["/v1/messages", "/v1/limits"], "the publish, and meanwhile whether the relay lives");
  assert.deepEqual(await storedIn(b, second.lane), [[1, "two"]]);
});

/** Returns a network in which relay a calls the first two messages of a lane expired. */
function expiredAtA(message, floorAtB) {
  const network = new Network();
  const { namespaceId } = message.header;
  const gap = JSON.stringify({ type: "gap", namespaceId, first: 1, last: 2, reason: "expired" });
  network.onFrame = (frame) => (isLive(frame) ? [gap, frameOf(message), frame] : [frame]);
  network.onRequest = (url, relay) => {
    const floorSeq = relay === a ? 2 : floorAtB;
    if (isHead(url) && floorSeq) return headOf(namespaceId, { latestSeq: 3, contiguousSeq: 3, floorSeq });
  };
  return network;
}

test("what one relay calls expired comes from another, from sequence 1", async (t) => {
  const line = lineOf(t, 3);
  await put(b, line[0], line[1]);
  const subscriber = await openSubscriber(t, { relay: expiredAtA(line[2]).connect([a, b]) });
  assert.deepEqual(await take(subscriber, 3), numbered(3));
  assert.deepEqual(spans(subscriber), []);
});

test("a gap is expired at once if every relay agrees", async (t) => {
  const subscriber = await openSubscriber(t, { relay: expiredAtA(lineOf(t, 3)[2], 2).connect([a, b]) });
  await take(subscriber, 1);
  assert.deepEqual(spans(subscriber), [[1, 2, "expired"]]);
});

/** Returns a network in which relay a calls the second of three messages erased, and b has this head. */
async function erasedAtA(t, headAtB) {
  const [line, network] = [lineOf(t, 3), new Network()];
  const { namespaceId } = line[0].header;
  const gap = { type: "gap", namespaceId, first: 2, last: 2, reason: "expired", evicted: true, erased: true };
  await Promise.all([put(a, line[0], line[2]), put(b, line[0], line[2])]);
  network.onFrame = (frame) => [String(frame).includes('"type":"gap"') ? JSON.stringify(gap) : frame];
  network.onRequest = (url, relay) => {
    const own = relay === a ? { erased: [[2, 2]] } : headAtB;
    if (isHead(url))
      return headOf(namespaceId, { earliestSeq: 1, latestSeq: 3, contiguousSeq: 3, messages: 2, ...own });
  };
  return { line, relay: network.connect([a, b]) };
}

for (const [what, headAtB, inStream, inPage] of [
  ["has erased it too", { erased: [[2, 2]] }, ["evicted", true], ["evicted", true]],
  ["has only deleted it", {}, ["evicted", false], ["evicted", false]],
  ["still expects it", { contiguousSeq: 1 }, ["unanswered", false], ["missing", false]],
]) {
  test(`a gap that one relay calls erased, when the other ${what}`, async (t) => {
    const { relay } = await erasedAtA(t, headAtB);
    const subscriber = await openSubscriber(t, { relay });
    await take(subscriber, 2);
    const { gaps } = await new Client(relay).history(topicOf(t));
    const judged = [...subscriber.eventsOf("gap"), ...gaps].map(({ reason, erased }) => [reason, !!erased]);
    assert.deepEqual(judged, [inStream, inPage]);
  });
}

test("what one relay calls erased comes from another that has it", async (t) => {
  const { line, relay } = await erasedAtA(t, { messages: 3 });
  await put(b, line[1]);
  const subscriber = await openSubscriber(t, { relay });
  assert.deepEqual([await take(subscriber, 3), spans(subscriber)], [numbered(3), []]);
});

test("a relay that is gone holds a gap only for a while", async (t) => {
  const network = expiredAtA(lineOf(t, 3)[2]);
  network.down.add(b);
  const subscriber = await openSubscriber(t, { relay: network.connect([a, b], { timeoutMs: 250 }) });
  await take(subscriber, 1);
  await untilEvent(subscriber, "gap", 2);
  assert.deepEqual(spans(subscriber).slice(0, 2), [
    [1, 2, "unanswered"],
    [1, 2, "expired"],
  ]);
});

test("latest is the latest header at any relay, but not a head that no header proves", async (t) => {
  const [line, [unproven]] = [lineOf(t, 4), lineOf(t, 1, bob)];
  await put(a, line[0]);
  await put(b, ...line.slice(0, 3));
  const network = new Network();
  network.onRequest = async (url, relay) => {
    if (relay !== b || !url.includes("/v1/namespaces?")) return undefined;
    const page = await (await fetch(url)).json();
    page.heads.push({ ...page.heads[0], namespaceId: unproven.header.namespaceId });
    return Response.json(page);
  };
  const subscriber = await openSubscriber(t, { relay: network.connect([a, b]), start: "latest" });
  await put(a, ...line.slice(1), unproven);

  const senders = [await subscriber.receive(), await subscriber.receive()].map(({ sender, text }) => [text, sender]);
  assert.deepEqual(senders.sort(), [
    ["message 1", bob.address],
    ["message 4", alice.address],
  ]);
});

/** Returns two messages of one sequence, the one that a relay prefers first. */
const rivals = (t, seq) =>
  ["x", "y"]
    .map((text) => signed(t, alice, seq, `${text}${seq}`))
    .sort((one, other) => (one.header.contentId < other.header.contentId ? -1 : 1));
const textOf = ({ payload }) => `${payload}`;

/** Returns a network whose streams bring these as contested, unless the subscriber names them. */
function contesting(messages) {
  const network = new Network();
  network.onFrame = (frame) => {
    const { handled } = network.sockets.at(-1).sent[0];
    const due = messages.filter(({ header }) => !handled.includes(header.contentId.slice(0, 16)));
    return isLive(frame) ? [...due.map((message) => frameOf(message, 1 | 2 | 32)), frame] : [frame];
  };
  return network;
}

test("both messages of a sequence are delivered once, over restarts", async (t) => {
  const [store, pair] = [memoryStore(), rivals(t, 1)];
  await put(a, pair[0]);
  const first = await openSubscriber(t, { store });
  assert.deepEqual(await take(first, 1), [textOf(pair[0])]);
  await first.ack();
  await first.close();

  const second = await openSubscriber(t, { relay: contesting(pair).connect([a]), store });
  const { text, late } = await second.receive();
  assert.deepEqual([text, late], [textOf(pair[1]), true]);
  await untilEvent(second, "live");
  await second.close();

  const network = contesting(pair);
  await untilEvent(await openSubscriber(t, { relay: network.connect([a]), store }), "live");
  assert.equal(network.sockets[0].sent[0].handled.length, 2);
});

test("a contested message moves no lane, and is not repeated in its place", async (t) => {
  const [[one], pair] = [lineOf(t, 1), rivals(t, 2)];
  const subscriber = await openSubscriber(t, { relay: contesting(pair).connect([a]) });
  assert.deepEqual(await take(subscriber, 2), pair.map(textOf));
  await put(a, one, pair[0], signed(t, alice, 3, "three"));
  assert.deepEqual(await take(subscriber, 2), ["message 1", "three"]);
  assert.deepEqual(spans(subscriber), []);
});

test("contested messages from before a start at latest stay out, also in a later run", async (t) => {
  const [store, [winner, loser]] = [memoryStore(), rivals(t, 1)];
  await put(a, winner, signed(t, alice, 2, "two"));
  await (await openSubscriber(t, { store, start: "latest" })).close();
  const newer = signed(t, alice, 1, "signed after the start", { timestamp: Date.now() + 1000 });

  const subscriber = await openSubscriber(t, { relay: contesting([winner, loser, newer]).connect([a]), store });
  assert.deepEqual(await take(subscriber, 1), ["signed after the start"]);
});

test("lost displaced messages are reported and move nothing", async (t) => {
  const [[one], network] = [lineOf(t, 1), new Network()];
  const gap = { type: "gap", namespaceId: one.header.namespaceId, first: 1, last: 5, reason: "displaced" };
  network.onFrame = (frame) => (isLive(frame) ? [JSON.stringify(gap), frame] : [frame]);
  const subscriber = await openSubscriber(t, { relay: network.connect([a]) });
  await untilEvent(subscriber, "live");
  await put(a, one);
  assert.equal((await subscriber.receive()).late, false);
  assert.deepEqual(spans(subscriber), [[1, 5, "displaced"]]);
});
