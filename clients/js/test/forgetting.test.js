// Senders and topics come and go: what the client keeps levels off, and forgetting loses nothing.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Failover } from "../dist/failover.js";
import { HeadPoll } from "../dist/head-poll.js";
import { Client, logEvent, memoryStore } from "../dist/index.js";
import { Publisher } from "../dist/publisher.js";
import { Position } from "../dist/position.js";
import { RetiredLanes } from "../dist/reader/retired.js";
import { SavedPosition } from "../dist/saved-position.js";
import { sweep } from "../dist/sweep.js";
import { a, b, direct, eventually, frameOf, isLive, keyNumber, Network, numbered } from "./support.js";
import { openPublisher, openSubscriber, put, signed, take, topicOf, untilEvent } from "./support.js";

const [alice, bob] = [keyNumber(1), keyNumber(2)];
const DAY_MS = 86_400_000;
const laneNumber = (number) => number.toString(16).padStart(40, "0");
const progress = (completeMs, horizonMs) => JSON.stringify({ type: "progress", completeMs, horizonMs });
const deleted = (namespaceId, last, more) =>
  JSON.stringify({ type: "gap", namespaceId, first: 1, last, reason: "expired", ...more });
const spans = (subscriber) => subscriber.eventsOf("gap").map(({ first, last, reason }) => [first, last, reason]);
const lastRequest = (network) => network.sockets.at(-1).sent[0];

/** Returns a network whose relay says this when it subscribes, and sends these frames in place of its progress. */
function telling(times, ...frames) {
  const network = new Network();
  network.onFrame = (frame) => {
    const value = typeof frame === "string" ? JSON.parse(frame) : {};
    if (value.type === "subscribed") return [JSON.stringify({ ...value, ...times })];
    return value.type === "progress" ? [] : isLive(frame) ? [...frames, frame] : [frame];
  };
  return network;
}

async function sizeOf(store) {
  const texts = await Promise.all((await store.names()).map((name) => store.get(name)));
  return texts.join("").length;
}

test("a position that never ends levels off, in memory and in its store", async () => {
  const [store, position, sizes] = [memoryStore(), new Position(new RetiredLanes(100)), []];
  const saved = new SavedPosition(position, store, "position");
  await saved.load();
  for (let now = 1; now <= 6000; now++) {
    position.update(laneNumber(now), { seq: 1, timestamp: now });
    if (now % 50 === 0) position.advance({ completeMs: now, horizonMs: Math.max(0, now - 300) });
    await saved.save();
    sizes.push([position.lanes.size, (await store.names()).length, await sizeOf(store)]);
  }

  for (const column of [0, 1, 2]) {
    const most = (from) => Math.max(...sizes.slice(from, from + 2000).map((row) => row[column]));
    assert.ok(most(4000) <= 1.05 * most(1000), `${most(1000)}, then ${most(4000)}`);
  }
  position.advance({ completeMs: 9000, horizonMs: 8000 });
  await saved.save();
  assert.deepEqual(await store.names(), ["position"]);
  const { retired, ...rest } = JSON.parse(await store.get("position"));
  assert.deepEqual([retired.length, JSON.stringify(rest).length < 200], [1 + 100, true]);
});

test("a lane without a timestamp is dated when it is first seen, also over a restart", async () => {
  const store = memoryStore();
  await store.set("position", JSON.stringify({ format: 1, generation: 1, lanes: [[laneNumber(1), 3, 0, [], []]] }));
  const left = [];
  for (const [completeMs, horizonMs] of [
    [1000, 500],
    [1400, 900],
    [1500, 1000],
  ]) {
    const position = new Position();
    const saved = new SavedPosition(position, store, "position");
    await saved.load();
    position.advance({ completeMs, horizonMs });
    await saved.save();
    left.push(position.lanes.size);
  }
  assert.deepEqual(left, [1, 1, 0]);
});

test("the limit on lanes is the relay's", () => {
  const position = new Position();
  position.limit(150_000);
  for (let index = 0; index < 150_000; index++) position.update(`${index}`, { seq: 1 });
  assert.equal(position.lanes.size, 150_000);
  position.limit(0);
  assert.deepEqual([position.lanes.size, position.lanes.has("0"), position.lanes.has("149999")], [99_000, false, true]);
});

test("a retired lane repeats nothing from before the start, and goes on without a gap", async (t) => {
  const [store, old] = [memoryStore(), signed(t, alice, 1, "before the start")];
  await put(a, old);
  const { timestamp } = old.header;
  const retiring = telling({ expiredMs: 0 }, progress(timestamp + 2, timestamp + 1));
  const first = await openSubscriber(t, { store, start: "latest", relay: retiring.connect([a]) });
  await untilEvent(first, "live");
  await first.close();
  await put(a, signed(t, alice, 2, "after it", { timestamp: Date.now() + 5 }));

  const network = new Network();
  const second = await openSubscriber(t, { store, start: "latest", relay: network.connect([a]) });

  assert.deepEqual(await take(second, 1), ["after it"]);
  await untilEvent(second, "live");
  assert.deepEqual([lastRequest(network).positions, spans(second)], [{}, []]);
});

test("no horizon and no time of expiry hides a hole, also over a restart", async (t) => {
  const [store, tomorrow] = [memoryStore(), Date.now() + DAY_MS];
  const [one, , three] = numbered(3).map((text, index) => signed(t, alice, index + 1, text));
  const lying = (...frames) => telling({ expiredMs: tomorrow }, ...frames).connect([a]);
  const first = await openSubscriber(t, { store, relay: lying(frameOf(one), progress(tomorrow, tomorrow)) });
  await take(first, 1);
  await untilEvent(first, "live");
  await first.close();

  const hole = deleted(one.header.namespaceId, 2, { newestMs: one.header.timestamp });
  const second = await openSubscriber(t, { store, relay: lying(hole, frameOf(three)) });
  assert.deepEqual([await take(second, 1), spans(second)], [["message 3"], [[2, 2, "expired"]]]);
});

test("what an archive sends again of a retired lane is passed over, also with a new pattern", async (t) => {
  const [store, patterns] = [memoryStore(), [topicOf(t)]];
  const archived = [
    JSON.stringify({ type: "topic", topic: topicOf(t) }),
    frameOf(signed(t, alice, 1, "archived", { timestamp: 400 })),
  ];
  const run = async (...frames) => {
    const relay = telling({ forgottenMs: 0, expiredMs: 0 }, ...frames).connect([a]);
    const subscriber = await openSubscriber(t, { store, relay }, { pattern: patterns });
    const texts = [];
    await eventually(async () => (texts.push((await subscriber.receive(0))?.text), subscriber.eventsOf("live").length));
    await subscriber.close();
    return texts.filter(Boolean);
  };
  const retiring = progress(2000, 500);

  assert.deepEqual(await run(...archived, retiring), ["archived"]);
  assert.deepEqual(await run(...archived, retiring), []);
  patterns.push(`${topicOf(t)}/*`);
  assert.deepEqual(await run(...archived, retiring), []);
});

test("a relay whose clock was ahead makes no stored message look archived", async (t) => {
  const [store, aheadMs] = [memoryStore(), Date.now() + 400 * DAY_MS];
  const relay = telling({}, progress(aheadMs, aheadMs - DAY_MS)).connect([a]);
  const first = await openSubscriber(t, { store, relay });
  await untilEvent(first, "live");
  await first.close();
  await put(a, signed(t, alice, 1, "stored"));

  assert.deepEqual(await take(await openSubscriber(t, { store }), 1), ["stored"]);
});

test("a lane that goes on after the position has dropped it has no gap", async (t) => {
  const [old, next] = [signed(t, alice, 1, "one"), signed(t, alice, 2, "two", { timestamp: Date.now() + 5 })];
  await put(a, old);
  const relay = telling({ expiredMs: 0 }, progress(old.header.timestamp + 2, old.header.timestamp + 1)).connect([a]);
  const subscriber = await openSubscriber(t, { relay });
  await take(subscriber, 1);
  await untilEvent(subscriber, "live");
  await put(a, next);

  assert.deepEqual([await take(subscriber, 1), spans(subscriber)], [["two"], []]);
});

test("a message that is newer than its lane's entry comes whatever its sequence, and a repeat does not", async (t) => {
  const timestamp = Date.now();
  const line = numbered(3).map((text, index) => signed(t, alice, index + 1, text, { timestamp }));
  const again = [1, 2].map((seq) => signed(t, alice, seq, `again ${seq}`, { timestamp: timestamp + 1 }));
  await put(a, ...line);
  const frames = [line[0], ...again, again[0]].map((message) => frameOf(message));
  const subscriber = await openSubscriber(t, { relay: telling({}, ...frames).connect([a]) });

  assert.deepEqual(await take(subscriber, 5), [...numbered(3), "again 1", "again 2"]);
  await untilEvent(subscriber, "live");
});

test("a new reader is told what was evicted or expires while it reads, with the topic", async (t) => {
  const gaps = (more) => [
    deleted(laneNumber(1), 1, { newestMs: 1000, ...more }),
    deleted(laneNumber(2), 2, { newestMs: 1500, evicted: true, ...more }),
    deleted(laneNumber(3), 3, { newestMs: 1500, ...more }),
  ];
  for (const [topic, more] of [
    [topicOf(t), {}],
    [{ pattern: topicOf(t) }, { topic: topicOf(t) }],
  ]) {
    const relay = telling({ nowMs: 2000, expiredMs: 1000, forgottenMs: 900 }, ...gaps(more)).connect([a]);
    const subscriber = await openSubscriber(t, { relay }, topic);
    await untilEvent(subscriber, "live");

    assert.deepEqual(
      subscriber.events.map(({ type, last, reason, topic }) => (type === "gap" ? [last, reason, topic] : type)),
      [[2, "evicted", topicOf(t)], [3, "expired", topicOf(t)], "live"],
    );
  }
});

test("gaps that follow each other share their writes", async (t) => {
  const store = memoryStore();
  const set = t.mock.method(store, "set");
  const gaps = Array.from({ length: 640 }, (_, index) => deleted(laneNumber(index), 1, { newestMs: 1000 }));
  const slow = { ...store, set: (name, text) => new Promise(setImmediate).then(() => store.set(name, text)) };
  const subscriber = await openSubscriber(t, {
    store: slow,
    relay: telling({ nowMs: 2000, expiredMs: 1000 }, ...gaps).connect([a]),
  });
  await untilEvent(subscriber, "live");
  assert.ok(set.mock.callCount() < 320, `${set.mock.callCount()} writes`);
});

test("what one relay has evicted ends as evicted only once the other has deleted it too", async (t) => {
  const { namespaceId } = signed(t, alice, 1, "").header;
  const network = telling({}, deleted(namespaceId, 2, { newestMs: Date.now(), evicted: true }));
  const head = { namespaceId, latestSeq: 2, contiguousSeq: 2, floorSeq: 2, latestTimestamp: 0 };
  const deleting = new Set([a]);
  network.onRequest = (url, at) => (deleting.has(at) && url.endsWith(namespaceId) ? Response.json(head) : undefined);
  const subscriber = await openSubscriber(t, { relay: network.connect([a, b], { timeoutMs: 250 }) });
  const until = performance.now() + 13 * 250;
  await eventually(async () => (await subscriber.receive(0), performance.now() > until && spans(subscriber).length));
  assert.ok(spans(subscriber).every(([, , reason]) => reason === "unanswered"));
  deleting.add(b);
  await eventually(async () => (await subscriber.receive(0), spans(subscriber).at(-1)[2] === "evicted"));
});

test("a reader that was away for longer than the relay remembers is told so once", async (t) => {
  const [store, missed] = [memoryStore(), []];
  for (const [times, ...frames] of [
    [{ nowMs: 2000, expiredMs: 1000, forgottenMs: 900 }, progress(2000, 500)],
    [{ forgottenMs: 2000 }],
    [{ forgottenMs: 2001 }],
    [{ forgottenMs: 2001 }],
  ]) {
    const subscriber = await openSubscriber(t, { store, relay: telling(times, ...frames).connect([a]) });
    await untilEvent(subscriber, "live");
    await subscriber.close();
    missed.push(subscriber.eventsOf("missed").map(({ sinceMs }) => sinceMs));
  }
  assert.deepEqual(missed, [[], [], [2000], []]);
});

test("a reader that was away hears of a partner's losses, with their member and their start", async (t) => {
  const [store, missed] = [memoryStore(), []];
  const losses = [2500, 2400, 1900].map((atMs) => ({ source: "shipper", sinceMs: atMs - 1000, atMs }));
  for (const [times, ...frames] of [
    [{ nowMs: 2000, expiredMs: 1000, forgottenMs: 900 }, progress(2000, 500)],
    [{ forgottenMs: 2500, ownForgottenMs: 900, losses }, progress(3000, 500)],
    [{ forgottenMs: 2500, ownForgottenMs: 900, losses }],
  ]) {
    const subscriber = await openSubscriber(t, { store, relay: telling(times, ...frames).connect([a]) });
    await untilEvent(subscriber, "live");
    await subscriber.close();
    missed.push(subscriber.eventsOf("missed").map(({ source, sinceMs }) => [source, sinceMs]));
  }
  assert.deepEqual(missed, [[], [["shipper", 1400]], []]);
});

test("a partner's loss that a relay repeats is reported once, until another follows", async (t) => {
  const [store, missed] = [memoryStore(), []];
  for (const digit of "0112") {
    const losses = [{ source: "shipper", sinceMs: 5, atMs: 9000, lossId: digit.repeat(16) }].slice(0, Number(digit));
    const relay = telling({ nowMs: 2000, expiredMs: 1000, forgottenMs: 900, losses }, progress(2000, 500)).connect([a]);
    const subscriber = await openSubscriber(t, { store, relay });
    await untilEvent(subscriber, "live");
    await subscriber.close();
    missed.push(subscriber.eventsOf("missed").length);
  }
  assert.deepEqual(missed, [0, 1, 0, 1]);
});

test("a doubt is saved with the messages that it has found", () => {
  const [position, restored, lane] = [new Position(), new Position(), "ab".repeat(20)];
  position.update(lane, { seq: 5, doubt: { seq: 5, timestamp: 10, unreadTo: 5, found: [], foundMs: 0 } });
  for (const seq of [2, 4, 1]) {
    position.pass({ topic: {}, header: { namespaceId: lane, seq, timestamp: 20 + seq, contentId: `0${seq}` } });
  }
  restored.restore(JSON.parse(JSON.stringify(position.row(lane))));
  const { found, foundMs } = restored.of(lane).doubt;
  assert.deepEqual([found.join(" "), foundMs], ["1,2 4,4", 21]);
});

test("what a lane had passed before it was set back is saved", () => {
  const [position, restored, lane] = [new Position(), new Position(), "ab".repeat(20)];
  const doubt = { seq: 2, timestamp: 10, unreadTo: 2, found: [], foundMs: 0 };
  position.update(lane, { seq: 2, former: [[3, 5, 10]], toldMs: 12, doubt, topic: undefined });
  restored.restore(JSON.parse(JSON.stringify(position.row(lane))));
  assert.deepEqual(restored.of(lane), position.of(lane));
});

test("a restart of the relay during a reader's first backlog is no loss", async (t) => {
  const [store, missed, nowMs] = [memoryStore(), [], Date.now()];
  await put(a, signed(t, alice, 1, "oldest"));
  for (const forgottenMs of [nowMs - DAY_MS, nowMs - DAY_MS / 2]) {
    const relay = telling({ nowMs, expiredMs: nowMs - DAY_MS, forgottenMs }).connect([a]);
    const subscriber = await openSubscriber(t, { store, relay });
    if (!missed.length) await take(subscriber, 1);
    await untilEvent(subscriber, "live");
    await subscriber.close();
    missed.push(subscriber.eventsOf("missed").length);
  }
  assert.deepEqual(missed, [0, 0]);
});

test("an open gap ends when its lane is behind the horizon", async (t) => {
  const continued = signed(t, alice, 8, "continued");
  await put(a, continued);
  const { timestamp } = continued.header;
  const relay = telling({ expiredMs: 0 }, progress(timestamp + 2, timestamp + 1)).connect([a]);
  const subscriber = await openSubscriber(t, { relay });
  await take(subscriber, 1);
  await untilEvent(subscriber, "gap", 2);
  assert.deepEqual(spans(subscriber), [
    [1, 7, "missing"],
    [1, 7, "expired"],
  ]);
});

test("a polled head without messages is no claim", async (t) => {
  const network = new Network();
  const empty = { namespaceId: laneNumber(1), latestSeq: 3, contiguousSeq: 3, floorSeq: 3, latestTimestamp: 1 };
  const heads = [empty, { ...empty, namespaceId: laneNumber(2), floorSeq: 2 }];
  network.onRequest = (url) => (url.includes("/v1/namespaces?") ? Response.json({ heads, nextCursor: "" }) : undefined);
  const { current } = new Failover(network.connect([a]), topicOf(t), t.signal);
  assert.deepEqual(
    (await new HeadPoll(current).next()).map(({ lane }) => lane),
    [laneNumber(2)],
  );
});

test("the default log has a line for each topic and reason, ten in all, and counts the rest", (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  for (let index = 0; index < 1000; index++) logEvent({ type: "gap", topic: `${index >> 4}`, reason: "evicted" });
  logEvent({ type: "live" });
  const lines = warn.mock.calls.map(({ arguments: [, line] }) => line.topic ?? line);
  assert.deepEqual(lines, [..."0123456789", "990 more gaps"]);
});

test("the store of a client with a new topic for each order levels off, and keeps what is unsent", async (t) => {
  const [store, network] = [memoryStore(), new Network()];
  const unsent = await openPublisher(t, { store, relay: network.connect([a]) });
  network.down.add(a);
  await unsent.send("owed");
  await eventually(() => unsent.warnings.length);
  await unsent.close({ flush: false }).catch(() => {});
  const lanes = [];
  for (let order = 0; order < 24; order++) {
    // After the first twelve, two days pass between orders. Messages still get the relay's time.
    const clock = () => Date.now() + Math.max(0, order - 11) * 2 * DAY_MS;
    const publisher = await Publisher.open(`${topicOf(t)}/${order}`, {
      store,
      clock,
      relay: direct(a),
      onWarning() {},
    });
    await publisher.send("created");
    await publisher.close();
    lanes.push((await store.names()).filter((name) => name.startsWith("lane-")).length);
  }
  assert.ok(lanes[11] === 13 && lanes[23] <= 4 && (await store.names()).length <= 10, `${lanes}`);

  const client = new Client(direct(a), { store });
  t.after(() => client.close());
  assert.deepEqual(await take(await openSubscriber(t), 1), ["owed"]);
  assert.equal((await client.publish(`${topicOf(t)}/0`, "paid")).header.seq, 2);
});

test("a backlog of dead values goes a little at each opening", async (t) => {
  const store = memoryStore();
  const name = (kind, number) => `${kind}-${number.toString(16).padStart(32, "0")}`;
  const lane = (timestamp) => JSON.stringify({ format: 1, usedSeq: 1, timestamp, pending: [] });
  for (let number = 0; number < 300; number++) {
    await store.set(name("lane", number), lane(Date.now() - (number ? 32 : 30) * DAY_MS));
    for (const slot of [".0", ".0.0"]) await store.set(name("queue", number) + slot, "");
  }
  await store.set("the application's", "");
  const sizes = [];
  for (let count = 0; count < 12; count++) {
    await (await openPublisher(t, { store })).close();
    sizes.push((await store.names()).filter((each) => !/^(key|network)/.test(each)).length);
  }
  assert.ok(sizes[0] > 700, `${sizes}`);
  assert.deepEqual([sizes.at(-1), !!(await store.get(name("lane", 0)))], [2, true]);
});

test("positions of thousands of rooms level off, and the reader of a retired one misses nothing in silence", async (t) => {
  const [store, longAgo] = [memoryStore(), Date.now() - 3 * DAY_MS];
  const visit = telling({ nowMs: longAgo, forgottenMs: 0 }, progress(longAgo, longAgo - DAY_MS));
  const first = await openSubscriber(t, { store, start: "latest", relay: visit.connect([a]) });
  await untilEvent(first, "live");
  await first.close();
  const own = (await store.names()).find((name) => /^position-\w+$/.test(name));
  const row = (completeMs) =>
    JSON.stringify({ format: 1, generation: 1, lanes: [], completeMs, horizonMs: completeMs - DAY_MS });
  for (let room = 0; room < 2300; room++) {
    const name = `position-${room.toString(16).padStart(32, "0")}`;
    await store.set(name, row(room < 2000 ? longAgo : Date.now()));
    await store.set(`${name}.recent`, row(DAY_MS).replace('"generation":1', '"generation":0'));
  }
  for (let count = 0; count < 200; count++) await sweep(store, Date.now, t.signal);
  assert.deepEqual([(await store.names()).length, await store.get(own)], [2 * 300 + 16, undefined]);

  await put(a, signed(t, bob, 1, "meanwhile"));
  const relay = telling({ forgottenMs: longAgo + 1 }).connect([a]);
  const second = await openSubscriber(t, { store, start: "latest", relay });
  assert.deepEqual(await take(second, 1), ["meanwhile"]);
  assert.deepEqual(second.eventsOf("missed"), [{ type: "missed", sinceMs: longAgo }]);
});

test("a publisher continues a forgotten lane, or follows one that has begun again", async (t) => {
  const seqs = [];
  for (const [key, begunAgain] of [
    [alice, false],
    [bob, true],
  ]) {
    const store = memoryStore();
    const first = await openPublisher(t, { store, key, relay: direct(b) });
    await first.publish("at another relay");
    await first.close();
    const name = (await store.names()).find((each) => each.startsWith("lane-"));
    const saved = { ...JSON.parse(await store.get(name)), usedSeq: 5000, timestamp: Date.now() - 1.02 * DAY_MS };
    await store.set(name, JSON.stringify({ ...saved, timestamp: Math.round(saved.timestamp) }));
    if (begunAgain) await put(a, signed(t, key, 1, "begun again"));

    const second = await openPublisher(t, { store, key });
    seqs.push([(await second.publish("next")).header.seq, second.warnings]);
  }
  assert.deepEqual(seqs, [
    [5001, []],
    [2, []],
  ]);
});
