// A reader counts for itself, and compares its relay with the others. A and B are not peers.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";

import { ArgumentError, Client, connect, memoryStore } from "../dist/index.js";
import { Member } from "../dist/server/member.js";
import { openWebSocket } from "../dist/websocket-node.js";
import { a, b, direct, eventually, frameOf, isLive, keyNumber, Network, numbered } from "./support.js";
import { openSubscriber, put, signed, take, topicOf, untilEvent } from "./support.js";

const [alice, bob] = [keyNumber(1), keyNumber(2)];
const PERIOD_MS = 600;
const lineOf = (t, count, key = alice) => numbered(count).map((text, index) => signed(t, key, index + 1, text));
const both = (...messages) => Promise.all([put(a, ...messages), put(b, ...messages)]);
const spans = (gaps) => gaps.map(({ first, last, reason }) => [first, last, reason]);
const isHead = (url) => /\/v1\/namespaces\/\w{40}$/.test(url);
const headOf = (url, seq, fields) =>
  Response.json({ namespaceId: url.slice(-40), latestSeq: seq, contiguousSeq: seq, latestTimestamp: 1, ...fields });

/** Returns a connection to A and B. `edit` gives the frames that replace a relay's. */
function tapped(edit = (frame) => [frame]) {
  const tap = { requests: [], sockets: [] };
  tap.relay = connect({ [a.url]: a.token, [b.url]: b.token }, undefined, {
    timeoutMs: PERIOD_MS,
    connectMs: 60_000,
    fetch: (url, init) => (tap.requests.push(url), fetch(url, init)),
    webSocket(url, protocols) {
      const real = openWebSocket(url, protocols);
      const relay = url.includes(`${a.url.slice(4)}/`) ? a : b;
      const socket = { relay, real, protocols, protocol: "", sent: [], close: () => real.close() };
      socket.send = (text) => (socket.sent.push(JSON.parse(text)), real.send(text));
      socket.inject = (frame) => socket.onmessage({ data: JSON.stringify(frame) });
      real.binaryType = "arraybuffer";
      real.onopen = () => ((socket.protocol = real.protocol), socket.onopen());
      real.onerror = () => socket.onerror();
      real.onclose = (event) => socket.onclose(event);
      real.onmessage = ({ data }) => {
        for (const frame of edit(typeof data === "string" ? JSON.parse(data) : data, relay)) {
          socket.onmessage({ data: frame instanceof ArrayBuffer ? frame : JSON.stringify(frame) });
        }
      };
      tap.sockets.push(socket);
      return socket;
    },
  });
  tap.opened = (kind) => tap.sockets.flatMap(({ sent }) => sent.flatMap((frame) => frame[kind] ?? []));
  return tap;
}

/** Receives for so many timeouts; no message may come. */
const idle = async (subscriber, periods) => assert.equal(await subscriber.receive(periods * PERIOD_MS), undefined);
const withoutMessages = (frame, relay) => {
  if (relay !== a) return [frame];
  return frame instanceof ArrayBuffer ? [] : [frame.type === "live" ? { type: "live" } : frame];
};

test("idle rooms share one stream of heads, and ask nothing", async (t) => {
  const tap = tapped();
  const rooms = [1, 2, 3, 4].map((number) => ({ name: `${t.name}/${number}` }));
  await both(...rooms.flatMap((room) => lineOf(room, 1)));
  const readers = await Promise.all(rooms.map((room) => openSubscriber(t, { relay: tap.relay }, topicOf(room))));
  for (const reader of readers) await take(reader, 1);
  await eventually(() => tap.opened("heads").length);
  await idle(readers[0], 2);
  tap.requests.length = 0;
  await idle(readers[0], 6);

  assert.deepEqual(tap.requests, []);
  assert.equal(tap.opened("heads")[0].topics.length, 4);
  assert.ok(tap.sockets.find(({ relay }) => relay === b).protocols.includes("luxrelay.witness"));

  await put(b, signed(rooms[2], alice, 2, "only at b"));
  assert.deepEqual(await take(readers[2], 1), ["only at b"]);
  await untilEvent(readers[2], "withheld");
  await untilEvent(readers[0], "reconnected");
  assert.deepEqual(readers[0].eventsOf("withheld"), []);
  for (const reader of readers) await reader.close();
  await eventually(() => tap.sockets.every(({ real }) => real.readyState > 1));
});

test("a witness without room for a socket is polled", async (t) => {
  const problem = { status: 503, code: "gateway.busy" };
  const tap = tapped((frame, relay) => [relay === b && frame.type === "hello" ? { type: "error", problem } : frame]);
  const subscriber = await openSubscriber(t, { relay: tap.relay });
  await put(b, ...lineOf(t, 1));

  await eventually(() => tap.requests.some((url) => url.startsWith(`${b.url}/v1/namespaces?`)));
  assert.deepEqual(await take(subscriber, 1), ["message 1"]);
});

test("idle members share the witness, and ask nothing", async (t) => {
  const tap = tapped();
  const members = await Promise.all(["g", "h"].map((group) => Member.join(tap.relay, topicOf(t), group, {})));
  t.after(() => Promise.all(members.map((each) => each.close())));
  await eventually(() => tap.opened("heads").length);
  await idle(members[0], 1);
  tap.requests.length = 0;
  await idle(members[0], 3);

  assert.deepEqual([tap.requests, tap.opened("heads").length], [[], 1]);
});

test("a relay that withholds a sender is named once, after the messages", async (t) => {
  const line = lineOf(t, 2);
  await both(...line);
  const subscriber = await openSubscriber(t, { relay: tapped(withoutMessages).relay });
  assert.deepEqual(await take(subscriber, 2), numbered(2));
  assert.deepEqual(subscriber.eventsOf("withheld"), []);
  await untilEvent(subscriber, "live", 2);

  const range = { lane: line[0].header.namespaceId, first: 1, last: 2, topic: topicOf(t) };
  assert.deepEqual(subscriber.eventsOf("withheld"), [{ type: "withheld", relay: a.url, witness: b.url, ...range }]);
});

test("what a busy relay withholds is fetched, and the relay is neither named nor left", async (t) => {
  await both(...lineOf(t, 1));
  const tap = tapped((frame, relay) => (frame.type === "progress" ? [] : withoutMessages(frame, relay)));
  const subscriber = await openSubscriber(t, { relay: tap.relay });
  const timer = setInterval(() => tap.sockets[0].inject({ type: "padding", padding: " ".repeat(10_000) }), 50);
  t.after(() => clearInterval(timer));

  assert.deepEqual(await take(subscriber, 1), ["message 1"]);
  await idle(subscriber, 2);
  assert.deepEqual([subscriber.eventsOf("withheld"), subscriber.eventsOf("reconnected")], [[], []]);
});

test("a page that runs chained timers once a minute notices in time", async (t) => {
  // As in Chromium, a timer is chained if the callback of another has set it, five deep.
  const [{ setTimeout: real }, depth] = [globalThis, new AsyncLocalStorage()];
  t.mock.method(globalThis, "setTimeout", (action, delayMs, ...more) => {
    const level = (depth.getStore() ?? 0) + 1;
    const isThrottled = level >= 5 && Math.abs(delayMs - PERIOD_MS) < 50;
    return real(() => depth.run(level, action, ...more), isThrottled ? 600_000 : delayMs);
  });
  const tap = tapped((frame, relay) => (depth.enterWith(0), withoutMessages(frame, relay)));
  const subscriber = await openSubscriber(t, { relay: tap.relay });
  await eventually(() => tap.opened("heads").length);
  await idle(subscriber, 8);
  await both(...lineOf(t, 1));

  assert.deepEqual(await take(subscriber, 1), ["message 1"]);
});

test("an application that does not read makes nothing overdue", async (t) => {
  await both(...lineOf(t, 100));
  const tap = tapped();
  const subscriber = await openSubscriber(t, { relay: tap.relay });
  await eventually(() => tap.opened("heads").length);
  await new Promise((resolve) => setTimeout(resolve, 4 * PERIOD_MS));

  assert.deepEqual(await take(subscriber, 100), numbered(100));
  assert.ok(!tap.requests.some((url) => url.includes("/messages")), `${tap.requests}`);
});

test("a witness with false heads gets a few questions, and loses its turn", async (t) => {
  await both(...lineOf(t, 1));
  const invent = ([head]) => numbered(50).map((_, index) => ({ ...head, namespaceId: `${index}`.padStart(40, "0") }));
  const tap = tapped((frame) => [frame.heads?.length ? { ...frame, heads: invent(frame.heads) } : frame]);
  const subscriber = await openSubscriber(t, { relay: tap.relay });
  await take(subscriber, 1);
  await eventually(() => tap.sockets.some(({ relay, real }) => relay === b && real.readyState > 1));

  assert.ok(tap.requests.filter((url) => url.includes("/messages")).length <= 4);
  assert.deepEqual(subscriber.eventsOf("withheld"), []);
});

test("a witness that floods with true heads loses its turn", async (t) => {
  await both(...lineOf(t, 1));
  const tap = tapped((frame) => Array(frame.type === "heads" ? 600 : 1).fill(frame));
  await take(await openSubscriber(t, { relay: tap.relay }), 1);
  await eventually(() => tap.sockets.some(({ relay, real }) => relay === b && real.readyState > 1));
});

test("one relay under two addresses is a warning, once", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const again = { ...a, url: a.url.replace("127.0.0.1", "localhost") };
  for (const relays of [
    [a, b],
    [a, again],
  ]) {
    const relay = new Network().connect(relays);
    for (const name of ["one", "two"]) await openSubscriber(t, { relay, name });
    assert.equal(warn.mock.calls.filter((call) => /are one relay/.test(call.arguments)).length, +(relays[1] === again));
  }
});

test("a relay that never takes the subscription is left", async (t) => {
  await both(...lineOf(t, 1));
  const { relay } = tapped((frame, from) => (from === b || ["hello", "pong"].includes(frame.type) ? [frame] : []));
  assert.deepEqual(await take(await openSubscriber(t, { relay }), 1), ["message 1"]);
});

for (const problem of [{ code: "gateway.token", where: "revoked user" }, { code: "client.logged_out" }]) {
  test(`one relay's ${problem.where ?? problem.code} ends no reader`, async (t) => {
    await put(b, ...lineOf(t, 1));
    const network = new Network();
    network.onRequest = (_, relay) => (relay === a ? Response.json(problem, { status: 401 }) : undefined);
    assert.deepEqual(await take(await openSubscriber(t, { relay: network.connect([a, b]) }), 1), ["message 1"]);
    assert.equal((await new Client(network.connect([a, b])).history(topicOf(t))).messages.length, 1);
  });
}

test("a start that is dated tomorrow hides no later message", async (t) => {
  const message = signed(t, alice, 1, "later", { timestamp: Date.now() + 20_000 });
  const lane = message.header.namespaceId;
  const start = { positions: { [lane]: 1000 }, timestamps: { [lane]: Date.now() + 86_400_000 } };
  const tap = tapped((frame, from) =>
    from === a && frame.type === "subscribed" ? [{ ...frame, ...start }] : withoutMessages(frame, from),
  );
  const subscriber = await openSubscriber(t, { relay: tap.relay, start: "latest" });
  await both(message);
  assert.deepEqual(await take(subscriber, 1), ["later"]);
});

test("a witness alone cannot call deleted what the reader's relay has yet to get", async (t) => {
  const [[one, two, three], network] = [lineOf(t, 3), new Network()];
  await both(one);
  await put(b, three);
  network.onRequest = (url, relay) => (isHead(url) && relay === b ? headOf(url, 3, { floorSeq: 2 }) : undefined);
  const subscriber = await openSubscriber(t, { relay: network.connect([a, b], { timeoutMs: PERIOD_MS }) });
  await take(subscriber, 2);
  await put(a, two);

  assert.deepEqual(await take(subscriber, 1), ["message 2"]);
  assert.ok(subscriber.eventsOf("gap").every(({ reason }) => reason === "missing"));
});

test("a start is not refuted by a clock that is behind", async (t) => {
  await both(...lineOf(t, 1));
  const { now } = Date;
  t.mock.method(Date, "now", () => now() - 3_600_000);
  const subscriber = await openSubscriber(t, { relay: tapped().relay, start: "latest" });
  await idle(subscriber, 5);
  assert.deepEqual(subscriber.eventsOf("withheld"), []);
});

test("an impairment that the relay pushes moves its subscribers", async (t) => {
  const fitness = { type: "fitness", impaired: { subscribe: { reason: "it is cut off" } } };
  const { relay } = tapped((frame, from) => (from === a && frame.type === "result" ? [frame, fitness] : [frame]));
  const subscriber = await openSubscriber(t, { relay });
  await untilEvent(subscriber, "reconnected");
  assert.match(subscriber.eventsOf("disconnected")[0].error.message, /it is cut off/);
});

test("a hole before the first message of a lane is sought also once other lanes were dropped", async (t) => {
  const old = signed(t, bob, 1, "old", { timestamp: Date.now() - 5000 });
  const [one, two] = lineOf(t, 2);
  await both(old);
  await put(b, one);
  const network = new Network();
  const progress = JSON.stringify({ type: "progress", completeMs: 1, horizonMs: old.header.timestamp });
  network.onFrame = (frame) => (isLive(frame) ? [progress, frame] : [frame]);
  const subscriber = await openSubscriber(t, { relay: network.connect([a, b]) });
  await take(subscriber, 1);
  await untilEvent(subscriber, "live");
  network.sockets[0].onmessage({ data: frameOf(two) });

  assert.deepEqual(await take(subscriber, 2), numbered(2));
  assert.deepEqual(subscriber.eventsOf("gap"), []);
});

test("a gap that the relays which answer call deleted is reported once, and a silent one may yet fill it", async (t) => {
  const [[one, , three], network, store] = [lineOf(t, 3), new Network(), memoryStore()];
  const third = { ...b, url: b.url.replace("127.0.0.1", "localhost") };
  const gap = JSON.stringify({
    type: "gap",
    namespaceId: one.header.namespaceId,
    first: 1,
    last: 2,
    reason: "expired",
  });
  await put(b, one);
  network.down.add(third);
  network.onFrame = (frame) => (isLive(frame) ? [gap, frameOf(three), frame] : [frame]);
  network.onRequest = (url, relay) => (isHead(url) && relay !== third ? headOf(url, 3, { floorSeq: 2 }) : undefined);
  const first = await openSubscriber(t, { relay: network.connect([a, b, third]), store });
  await take(first, 1);
  await first.ack();
  await first.close();
  assert.deepEqual(spans(first.eventsOf("gap")), [[1, 2, "expired"]]);

  network.down.clear();
  const second = await openSubscriber(t, { relay: network.connect([a, b, third]), store });
  assert.deepEqual(await take(second, 1), ["message 1"]);
  await untilEvent(second, "live");
  assert.deepEqual(second.eventsOf("gap"), []);
});

test("a sender's new beginning is sought at once, also on a stream that is live", async (t) => {
  const old = numbered(2).map((_, index) => signed(t, alice, index + 1, "old", { timestamp: Date.now() - 5000 }));
  const network = new Network();
  await put(a, ...old);
  network.onFrame = (frame) => (String(frame).includes('"progress"') ? [] : [frame]);
  const subscriber = await openSubscriber(t, { relay: network.connect([a, b], { timeoutMs: 60_000 }) });
  await take(subscriber, 2);
  await untilEvent(subscriber, "live");
  await put(b, ...lineOf(t, 4));
  const gap = { type: "gap", namespaceId: old[0].header.namespaceId, first: 3, last: 4, reason: "expired" };
  network.sockets[0].onmessage({ data: JSON.stringify(gap) });

  assert.deepEqual((await take(subscriber, 4)).sort(), numbered(4));
});

test("a page's hole is filled from another relay, within its limit", async (t) => {
  const timestamp = Date.now() - 100;
  const line = numbered(5).map((text, index) => signed(t, alice, index + 1, text, { timestamp: timestamp + index }));
  await put(a, line[0], line[1], line[4]);
  await put(b, line[2], line[3]);
  const client = new Client(new Network().connect([a, b]));
  const page = await client.history(topicOf(t), { limit: 3 });

  assert.deepEqual(
    [page.messages.map(({ text }) => text), page.cursor, page.gaps, page.incomplete],
    [numbered(5).slice(2), page.messages[0].cursor, [], undefined],
  );
});

test("a hole that stays marks the page, unless all relays have deleted it", async (t) => {
  t.mock.method(console, "warn", () => {});
  const [[one, , three], network, deleting] = [lineOf(t, 3), new Network(), new Set()];
  await both(one, three);
  network.onRequest = (url, at) => (isHead(url) && deleting.has(at) ? headOf(url, 3, { messages: 2 }) : undefined);
  const found = [];
  for (const relay of [a, b]) {
    deleting.add(relay);
    const { gaps, incomplete } = await new Client(network.connect([a, b])).history(topicOf(t));
    found.push([...spans(gaps), !!incomplete]);
  }
  assert.deepEqual(found, [
    [[2, 2, "missing"], true],
    [[2, 2, "evicted"], false],
  ]);
});

test("senders limit a subscription and a page, with their gaps", async (t) => {
  const timestamp = Date.now() - 1000;
  const others = [1, 3, 4, 5].map((seq) => signed(t, bob, seq, "bob", { timestamp: timestamp + 10 + seq }));
  const own = numbered(3).map((text, index) => signed(t, alice, index + 1, text, { timestamp: timestamp + index }));
  await put(a, ...own, ...others);
  const client = new Client(direct(a));
  const senders = [`0x${alice.address.toUpperCase()}`];

  const page = await client.history(topicOf(t), { senders, limit: 2 });
  const older = await client.history(topicOf(t), { senders, before: page.cursor });
  assert.deepEqual([[...older.messages, ...page.messages].map(({ text }) => text), page.gaps], [numbered(3), []]);

  const subscriber = await openSubscriber(t, { senders: [Buffer.from(alice.publicField).toString("hex")] });
  assert.deepEqual(await take(subscriber, 3), numbered(3));
  await untilEvent(subscriber, "live");
  await idle(subscriber, 0.5);
  assert.deepEqual(subscriber.eventsOf("gap"), []);
  for (const wrong of [[], alice.address, ["alice"], [5]]) {
    await assert.rejects(client.subscribe(topicOf(t), { senders: wrong }), ArgumentError);
    await assert.rejects(client.history(topicOf(t), { senders: wrong }), ArgumentError);
  }
});
