// A subscriber that commits batches, and the status that a readiness probe reads.
import assert from "node:assert/strict";
import { test } from "node:test";

import { ArgumentError, memoryStore } from "../dist/index.js";
import { Client } from "../dist/node.js";
import { a, b, eventually, Network, numbered, openPublisher, openSubscriber, take, topicOf } from "./support.js";
import { untilEvent } from "./support.js";

async function fill(t, count) {
  const publisher = await openPublisher(t);
  await Promise.all(numbered(count).map((text) => publisher.publish(text)));
}

for (const kind of ["topic", "pattern"]) {
  test(`only a committed batch of a ${kind} is not repeated`, async (t) => {
    await fill(t, 110);
    const [store, scope] = [memoryStore(), kind === "topic" ? topicOf(t) : { pattern: topicOf(t) }];
    const first = await openSubscriber(t, { store, ack: "explicit" }, scope);
    await take(first, 100);
    await first.ack();
    await take(first, 10);
    assert.equal(await first.receive(100), undefined);
    await first.close();
    assert.deepEqual(await take(await openSubscriber(t, { store }, scope), 1), ["message 101"]);
  });
}

test("the position stops before the first unacknowledged message", async (t) => {
  await fill(t, 4);
  const [store, batch] = [memoryStore(), []];
  const first = await openSubscriber(t, { store, ack: "explicit" });
  while (batch.length < 4) batch.push(await first.receive());
  for (const index of [3, 1, 0, 0]) await batch[index].ack();
  await first.close();

  const repeated = await (await openSubscriber(t, { store })).receive();
  assert.equal(repeated.text, "message 3");
  await assert.rejects(repeated.ack(), ArgumentError);
  await assert.rejects(openSubscriber(t, { ack: "manual" }), ArgumentError);
});

test("the lag is the age of the oldest unhandled message", async (t) => {
  await fill(t, 1);
  const subscriber = await openSubscriber(t);
  const { timestamp } = (await subscriber.receive()).header;
  assert.ok(Date.now() - timestamp <= (await subscriber.status(60_000)).lagMs);
  await subscriber.ack();
  await eventually(async () => (await subscriber.status(60_000)).lagMs === 0);
  await subscriber.close();
  assert.equal((await subscriber.status()).connected, false);
});

test("the lag counts a message until it is acknowledged, and no longer", async (t) => {
  await fill(t, 2);
  const subscriber = await openSubscriber(t, { ack: "explicit" });
  const hung = await subscriber.receive();
  await (await subscriber.receive()).ack();
  assert.equal(await subscriber.receive(100), undefined);
  assert.ok(Date.now() - hung.header.timestamp <= (await subscriber.status(60_000)).lagMs);

  const other = await openSubscriber(t, { ack: "explicit" });
  for (const each of [await other.receive(), await other.receive()]) await each.ack();
  await eventually(async () => (await other.status(60_000)).lagMs === 0);
});

async function withUnreadNotices(t, notices) {
  const network = new Network();
  const subscriber = await openSubscriber(t, { relay: network.connect([a]) });
  await untilEvent(subscriber, "live");
  const data = JSON.stringify({ type: "progress", completeMs: Date.now(), horizonMs: 0 });
  for (let count = 0; count < notices; count++) network.sockets[0].onmessage({ data });
  return { subscriber, socket: network.sockets[0] };
}

test("the lag grows behind an inbox that is full of notices", async (t) => {
  const { subscriber } = await withUnreadNotices(t, 100);
  await eventually(async () => (await subscriber.status(60_000)).lagMs > 200);
});

test("the lag grows if the notices of a reconnection fill the inbox", async (t) => {
  const { subscriber, socket } = await withUnreadNotices(t, 62);
  socket.real.terminate();
  await eventually(async () => (await subscriber.status(60_000)).lagMs > 2_000);
});

test("an outage of all relays shows with its beginning until it ends", async (t) => {
  const network = new Network();
  const client = new Client(network.connect([a, b], { token: "" }));
  t.after(() => client.close());
  network.silent.add(a);
  const well = { connected: true, disconnectedSince: undefined, reason: "", lagMs: undefined };
  assert.deepEqual(await client.status(60_000), well);

  const before = new Date();
  network.down.add(b);
  const { connected, disconnectedSince, reason } = await client.status(50);
  assert.ok(!connected && reason && before <= disconnectedSince);
  assert.deepEqual((await client.status(50)).disconnectedSince, disconnectedSince);
  network.down.clear();
  assert.deepEqual(await client.status(60_000), well);
});

test("a worker that cannot rejoin shows in its client's status", async (t) => {
  const network = new Network();
  const client = new Client(network.connect([a]));
  t.after(() => client.close());
  await client.work(topicOf(t), () => undefined, { group: "workers", onEvent() {} });
  assert.ok((await client.status(60_000)).connected);
  const { onFrame } = network;
  network.onFrame = () => [];
  for (const socket of network.sockets) socket.close();
  await eventually(async () => !(await client.status(60_000)).connected);
  network.onFrame = onFrame;
  for (const socket of network.sockets) socket.close();
  await eventually(async () => (await client.status(60_000)).connected);
});

test("a message that is never acknowledged gets one warning, by the retention", async (t) => {
  const [network, warn] = [new Network(), t.mock.method(console, "warn", () => undefined)];
  network.onFrame = (frame) => {
    const event = typeof frame === "string" && JSON.parse(frame);
    return [event.expiredMs ? JSON.stringify({ ...event, expiredMs: event.nowMs - 4000 }) : frame];
  };
  const subscriber = await openSubscriber(t, { ack: "explicit", relay: network.connect([a]) });
  await fill(t, 2);
  await (await subscriber.receive()).ack();
  await subscriber.receive();
  await eventually(() => warn.mock.callCount());
  assert.equal(await subscriber.receive(500), undefined);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[1], /^message 2 has not been acknowledged/);
});

test("a token callback that hangs is called again, also if nobody waits for it long", async (t) => {
  const [now, warn] = [performance.now.bind(performance), t.mock.method(console, "warn", () => undefined)];
  let calls = 0;
  const client = new Client(
    new Network().connect([a], { token: () => (calls++ ? a.token : new Promise(() => undefined)) }),
  );
  t.after(() => client.close());
  assert.equal((await client.status(50)).connected, false);
  t.mock.method(performance, "now", () => now() + 21_000);
  assert.equal((await client.status(60_000)).connected, true);
  assert.match(warn.mock.calls[0].arguments[1], /callback has not returned/);
});
