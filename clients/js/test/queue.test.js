// What `send` has taken outlives its tab, in order and once.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, memoryStore } from "../dist/index.js";
import { Spool } from "../dist/spool.js";
import {
  a,
  direct,
  eventually,
  inSequence,
  keyNumber,
  Network,
  numbered,
  openPublisher,
  storedIn,
  strict,
  topicOf,
} from "./support.js";

/** Returns a tab's view of a store. `kill` frees its locks, and makes its calls fail. */
function tabOf(store, writesLeft = Infinity) {
  const held = new Set();
  const tab = { alive: true, written: 0 };
  const check = () => assert.ok(tab.alive, "the tab is closed");
  tab.kill = () => {
    tab.alive = false;
    for (const release of held) release();
  };
  tab.store = {
    get: async (name) => (check(), store.get(name)),
    async set(name, text) {
      if (!writesLeft--) tab.kill();
      check();
      tab.written += text.length;
      await store.set(name, text);
    },
    async lock(name, signal) {
      const release = await store.lock(name, signal);
      held.add(release);
      if (!tab.alive) release();
      return release;
    },
  };
  return tab;
}

async function offlineTab(t, store) {
  const [tab, network] = [tabOf(store), new Network()];
  const publisher = await openPublisher(t, { relay: network.connect([a]), store: tab.store });
  network.down.add(a);
  return Object.assign(tab, { publisher, network });
}

test("lines of two closed tabs are sent by the next, with writes that do not grow with the queue", async (t) => {
  const store = memoryStore();
  const [first, second] = [await offlineTab(t, store), await offlineTab(t, store)];
  const lines = numbered(300).map((text) => text.padEnd(2000));
  for (const text of lines) await first.publisher.send(text);
  await second.publisher.send("from the second");
  first.kill();
  second.kill();

  const next = await openPublisher(t, { store });

  assert.deepEqual(await storedIn(a, next.lane), inSequence([...lines, "from the second"]));
  assert.ok(first.written < 12 * lines.join("").length);
});

test("a line is stored once wherever its tab dies", async (t) => {
  for (let writes = 0, whole = false; !whole; writes++) {
    const [store, sent] = [memoryStore(), []];
    const tab = tabOf(store, writes);
    try {
      const publisher = await openPublisher(t, { store: tab.store });
      for (const text of numbered(3)) await publisher.send(text.padEnd(9000)).then(() => sent.push(text));
      await publisher.close();
    } catch (error) {
      assert.ok(!tab.alive, error);
    }
    whole = tab.alive;

    const next = await openPublisher(t, { store });

    const texts = (await storedIn(a, next.lane)).map(([, text]) => text.trim());
    assert.deepEqual(texts, numbered(Math.max(texts.length, sent.length)), `after ${writes} writes`);
  }
});

test("a line that `publish` still waits for is kept too", async (t) => {
  const store = memoryStore();
  const tab = await offlineTab(t, store);
  for (const text of numbered(3)) tab.publisher.publish(text).catch(() => {});
  await eventually(() => tab.publisher.warnings.length);
  tab.kill();

  assert.deepEqual(await storedIn(a, (await openPublisher(t, { store })).lane), inSequence(numbered(3)));
});

for (const [where, offline] of Object.entries({ queue: true, outbox: false })) {
  test(`a new client sends what a closed tab has left in the ${where}, without using that topic`, async (t) => {
    const [store, network] = [memoryStore(), new Network()];
    const tab = tabOf(store);
    if (offline) network.down.add(a);
    const relay = network.connect([a], { connectMs: offline ? 1 : 60_000 });
    const publisher = await openPublisher(t, { relay, store: tab.store, offline });
    network.down.add(a);
    if (offline) await publisher.send("left");
    else publisher.publish("left").catch(() => {});
    await eventually(() => publisher.warnings.length);
    tab.kill();

    const unused = new Network();
    await new Client(unused.connect([a]), { store, key: keyNumber(9) }).flush();
    const client = new Client(direct(a), { store });
    await client.flush();

    assert.deepEqual(await storedIn(a, publisher.lane), inSequence(["left"]));
    assert.deepEqual(unused.requests, []);
    await client.close();
    for (const name of await store.names()) assert.ok(!(await store.get(name)).includes(topicOf(t)), name);
  });
}

test("a line is stored once wherever its tab loses its locks to another", async (t) => {
  for (let writes = 0, lost = true; lost; writes++) {
    const store = memoryStore();
    const held = new Set();
    let left = writes;
    const paused = {
      ...store,
      lock: async (name, signal) => [...held.add(await store.lock(name, signal))].at(-1),
      async set(name, text) {
        if (!/^(lane|queue)/.test(name) || left--) return store.set(name, text);
        for (const release of held) release();
        await (await openPublisher(t, { store })).close();
        throw new Error("the lock is lost");
      },
    };
    const publisher = await openPublisher(t, { store: paused });
    const sent = [];
    for (const text of numbered(2)) {
      await publisher.send(text).then(
        () => sent.push(text),
        (error) => /not queued/.test(error) || sent.push(text),
      );
    }
    await publisher.flush().catch((error) => assert.match(error.message, /may have been stored/));
    lost = left < 0;
    left = Infinity;
    await publisher.publish("last");

    assert.deepEqual(await storedIn(a, publisher.lane), inSequence([...sent, "last"]), `after ${writes} writes`);
  }
});

test("the queue of a live tab is its own, until that tab closes", async (t) => {
  const [store, network] = [memoryStore(), new Network()];
  const other = await openPublisher(t, { store });
  const tab = tabOf(store);
  network.down.add(a);
  const relay = network.connect([a], { connectMs: 1 });
  await (await openPublisher(t, { relay, store: tab.store, offline: true })).send("waiting");

  await other.publish("first");
  assert.deepEqual(await storedIn(a, other.lane), inSequence(["first"]));
  tab.kill();
  await eventually(async () => (await storedIn(a, other.lane)).length === 2);
});

test("a publisher that opened offline sends when a relay answers", async (t) => {
  const network = new Network();
  network.down.add(a);
  const relay = network.connect([a], { connectMs: 1 });
  const publisher = await openPublisher(t, { relay, store: memoryStore(), offline: true });
  await publisher.send("typed offline");
  network.down.clear();
  await publisher.flush();
  assert.deepEqual(await storedIn(a, publisher.lane), inSequence(["typed offline"]));
});

test("another network gets neither the queue nor the sequences", async (t) => {
  const [store, renamed] = [memoryStore(), new Network()];
  const tab = await offlineTab(t, store);
  for (const text of numbered(2)) await tab.publisher.send(text);
  tab.kill();
  renamed.onLimits = (limits) => (limits.networkId = "of the same name");

  const elsewhere = await openPublisher(t, { relay: renamed.connect([a]), store });
  await (await openPublisher(t, { relay: new Network().connect([strict]), store })).close();

  assert.deepEqual([await storedIn(a, elsewhere.lane), await storedIn(strict, elsewhere.lane)], [[], []]);
  await openPublisher(t, { store });
  assert.deepEqual(await storedIn(a, elsewhere.lane), inSequence(numbered(2)));
});

test("a refused line is given back even if its tab dies first", async (t) => {
  const [store, network] = [memoryStore(), new Network()];
  const tab = tabOf(store);
  const onWarning = () => tab.kill();
  const publisher = await openPublisher(t, { relay: network.connect([a]), store: tab.store, onWarning });
  network.onPublish.push(() => Response.json({ code: "gateway.argument" }, { status: 400 }));
  await publisher.send("refused");
  await eventually(() => !tab.alive);

  const { warnings, lane } = await openPublisher(t, { store });

  assert.deepEqual(
    warnings.map(({ payloads }) => `${Buffer.from(...payloads)}`),
    ["refused"],
  );
  assert.deepEqual(await storedIn(a, lane), []);
});

test("a record is encoded once however long the queue is, and not at all without a store", async () => {
  let reads = 0;
  const counted = (spool) => {
    const entry = spool.add({ payload: new Uint8Array(100), cell: new Uint8Array(), delayMs: 0 });
    const { payload, number } = entry;
    Object.defineProperties(entry, {
      payload: { get: () => (reads++, payload) },
      number: { get: () => (reads++, number) },
    });
  };
  const place = { store: memoryStore(), name: "queue", owner: { topic: "/t", lane: "00" } };
  for (const [spool, readsMax] of [
    [new Spool(place), 8],
    [new Spool(), 0],
  ]) {
    reads = 0;
    for (let count = 0; count < 3000; count++) {
      counted(spool);
      await spool.save();
    }
    assert.ok(reads <= 3000 * readsMax, `${reads / 3000} reads for each record`);
  }
  assert.equal((await Spool.load(place, "queue.0", () => {})).entries.length, 3000);
});
