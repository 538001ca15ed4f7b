// A relay with a time to live of seconds, through which keys and topics pass.
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";

import { Client, memoryStore } from "../dist/index.js";
import { Position } from "../dist/position.js";
import { SavedPosition } from "../dist/saved-position.js";
import { startRelay } from "./dev-relay.js";
import { a, direct, eventually, keyNumber, Network, openPublisher, openSubscriber, put, signed } from "./support.js";
import { take, topicOf, untilEvent } from "./support.js";

const [folder, children] = [mkdtempSync(join(tmpdir(), "luxrelay-js-")), []];
after(async () => {
  await Promise.all(children.filter((child) => child.kill("SIGKILL")).map((child) => once(child, "exit")));
  rmSync(folder, { recursive: true });
});
const settings = { STORE_TTL_MS: 4000, STORE_EXPIRE_INTERVAL_MS: 200, STORE_LANES_MAX: 100, GATEWAY_GAP_WAIT_MS: 20 };
const brief = await startRelay(folder, "brief", settings, children);

async function savedPosition(store) {
  const position = new Position();
  const name = (await store.names()).find((each) => /position-\w+$/.test(each));
  const saved = new SavedPosition(position, store, name);
  await saved.load();
  return [position, saved];
}

/** Receives until the saved position has no lane. */
async function untilEmpty(subscriber, store) {
  await eventually(async () => {
    assert.equal(await subscriber.receive(50), undefined);
    return !(await savedPosition(store))[0].lanes.size;
  });
}

test("orders pass through a service, and what it keeps goes with them", async (t) => {
  const [relay, store, pattern] = [direct(brief), memoryStore(), { pattern: `${topicOf(t)}/*` }];
  const [awayStore, readerStore] = [memoryStore(), memoryStore()];
  const away = await openSubscriber(t, { relay, store: awayStore }, pattern);
  await untilEvent(away, "live");
  await away.close();
  const reader = await openSubscriber(t, { relay, store: readerStore, start: "latest" }, pattern);
  const client = new Client(relay, { store });
  t.after(() => client.close());
  const order = async (number, text) => {
    const { header } = await client.publish(`${topicOf(t)}/${number}`, text);
    assert.deepEqual(await take(reader, 1), [text]);
    return header.seq;
  };

  for (let number = 0; number < 30; number++) await order(number, `created ${number}`);
  await untilEmpty(reader, readerStore);
  for (let number = 30; number < 33; number++) await order(number, `created ${number}`);
  await eventually(async () => (await store.names()).filter((name) => name.startsWith("lane-")).length <= 3);
  assert.equal(await order(0, "paid"), 2);
  assert.deepEqual([reader.eventsOf("gap"), reader.eventsOf("missed")], [[], []]);

  const back = await openSubscriber(t, { relay, store: awayStore }, pattern);
  await eventually(async () => (await back.receive(50), back.eventsOf("live").length));
  assert.equal(back.eventsOf("missed").length, 1);
  assert.ok(back.eventsOf("gap").every(({ topic }) => topic.startsWith(`${topicOf(t)}/`)));
});

test("a sender that begins again is read by who has dropped its lane, and by who has not", async (t) => {
  const [relay, key, stores] = [direct(brief), keyNumber(1), [memoryStore(), memoryStore()]];
  const [staying, leaving] = await Promise.all(stores.map((store) => openSubscriber(t, { relay, store })));
  const publisher = await openPublisher(t, { relay, key });
  for (const text of ["one", "two"]) await publisher.publish(text);
  for (const subscriber of [staying, leaving]) assert.deepEqual(await take(subscriber, 2), ["one", "two"]);
  await leaving.ack();
  await leaving.close();
  await untilEmpty(staying, stores[0]);
  const late = await openSubscriber(t, { relay });
  await untilEvent(late, "live");

  await put(brief, signed(t, key, 1, "again"));

  for (const subscriber of [staying, late, await openSubscriber(t, { relay, store: stores[1] })]) {
    assert.deepEqual([await take(subscriber, 1), subscriber.eventsOf("gap")], [["again"], []]);
  }
});

test("a topic is resumed with more lanes than a frame has", async (t) => {
  const [store, network, read] = [memoryStore(), new Network(), signed(t, keyNumber(1), 1, "read")];
  await put(a, read);
  const first = await openSubscriber(t, { store });
  await take(first, 1);
  await first.ack();
  await first.close();
  const [position, saved] = await savedPosition(store);
  for (let index = 0; index < 9000; index++) {
    position.update(index.toString(16).padStart(40, "0"), { seq: 1, timestamp: 1 });
  }
  await saved.save();
  let binary = 0;
  network.onFrame = (frame) => ((binary += typeof frame !== "string"), [frame]);

  await untilEvent(await openSubscriber(t, { store, relay: network.connect([a]) }), "live");

  assert.deepEqual([binary, (await savedPosition(store))[0].lanes.size], [0, 1]);
});
