// Pages of history, and subscriptions that start within it.
import assert from "node:assert/strict";
import { test } from "node:test";

import { ArgumentError, Client, memoryStore, RemoteError } from "../dist/index.js";
import { a, b, direct, keyNumber, Network, openSubscriber, put, signed, take, topicOf } from "./support.js";

/** Returns messages of four senders that take turns, the last of them ten seconds ago. */
function room(t, count, padding = 0) {
  const began = Date.now() - 10_000 - count;
  return Array.from({ length: count }, (_, n) =>
    signed(t, keyNumber(1 + (n % 4)), 1 + Math.floor(n / 4), `line ${n}`.padEnd(padding), { timestamp: began + n }),
  );
}
const textsOf = (messages) => messages.map(({ payload }) => Buffer.from(payload).toString());
/** A new sender's message that is older than all messages of a `room`, however late it is made. */
const fromSlowClock = (t, [{ header }]) =>
  signed(t, keyNumber(9), 1, "slow clock", { timestamp: header.timestamp - 5000 });

test("pages come from a later relay if the first has nothing", async (t) => {
  await put(b, ...room(t, 3));
  const client = new Client(new Network().connect([a, b]));
  const page = await client.history(topicOf(t), { limit: 2 });
  const older = await client.history(topicOf(t), { before: page.cursor });
  assert.deepEqual(textsOf([...older.messages, ...page.messages]), ["line 0", "line 1", "line 2"]);
});

test("pages go back to the beginning at whichever relay is up", async (t) => {
  const messages = room(t, 130);
  await Promise.all([put(a, ...messages), put(b, ...messages)]);
  const network = new Network();
  const client = new Client(network.connect([a, b]));

  const newest = await client.history(topicOf(t), { limit: 110 });
  network.stop(a);
  const oldest = await client.history(topicOf(t), { before: newest.cursor });

  assert.deepEqual(textsOf([...oldest.messages, ...newest.messages]), textsOf(messages));
  assert.deepEqual([newest.cursor, oldest.cursor], [newest.messages[0].cursor, undefined]);
});

test("an empty page is incomplete while the other relay is down", async (t) => {
  const network = new Network();
  const client = new Client(network.connect([a, b]));
  assert.equal((await client.history(topicOf(t))).incomplete, undefined);
  network.stop(b);
  assert.match((await client.history(topicOf(t))).incomplete, /no other has answered/);
});

test("large payloads come whole", async (t) => {
  const messages = room(t, 4, 1_500_000);
  for (const each of messages) await put(a, each);

  const page = await new Client(direct(a)).history(topicOf(t));

  assert.ok(String(textsOf(page.messages)) === String(textsOf(messages)));
});

test("a page that is not before its cursor is refused", async (t) => {
  await put(a, ...room(t, 4));
  const network = new Network();
  const client = new Client(network.connect([a]));
  const { cursor } = await client.history(topicOf(t), { limit: 2 });
  const headers = { Accept: "application/vnd.luxrelay.messages" };
  network.onRequest = (url) => (url.includes("&before") ? fetch(url.split("&before")[0], { headers }) : undefined);

  await assert.rejects(client.history(topicOf(t), { before: cursor }), RemoteError);
});

test("wrong arguments are refused", async (t) => {
  const client = new Client(direct(a));
  for (const options of [{ limit: 0 }, { limit: 1.5 }, { before: "" }, { before: "12" }]) {
    await assert.rejects(client.history(topicOf(t), options), ArgumentError);
  }
  for (const start of [{ last: 0 }, { last: "5" }, 5, null, new Date(NaN), "newest"]) {
    await assert.rejects(client.subscribe(topicOf(t), { start }), ArgumentError);
  }
});

for (const kind of ["the last messages", "a time"]) {
  const startOf = (messages) => (kind === "a time" ? new Date(messages.at(-10).header.timestamp) : { last: 10 });

  test(`a start at ${kind} goes on at another relay`, async (t) => {
    const messages = room(t, 30);
    await Promise.all([put(a, ...messages), put(b, ...messages)]);
    const network = new Network();
    let passed = 0;
    network.onFrame = (frame, relay) => (relay === a && passed++ > 3 ? [] : [frame]);
    const subscriber = await openSubscriber(t, { relay: network.connect([a, b]), start: startOf(messages) });

    const texts = await take(subscriber, 1);
    network.stop(a);
    texts.push(...(await take(subscriber, 9)));
    await put(b, fromSlowClock(t, messages));

    assert.deepEqual([...texts, ...(await take(subscriber, 1))], [...textsOf(messages.slice(-10)), "slow clock"]);
    assert.deepEqual(subscriber.eventsOf("gap"), []);
  });

  test(`a saved position outranks a start at ${kind}`, async (t) => {
    const messages = room(t, 30);
    await put(a, ...messages);
    const options = { store: memoryStore(), start: startOf(messages) };
    const first = await openSubscriber(t, options);
    const texts = await take(first, 2);
    await first.ack();
    await first.close();
    await put(a, fromSlowClock(t, messages));

    const second = await openSubscriber(t, options);

    assert.deepEqual(await take(second, 9), ["slow clock", ...textsOf(messages.slice(-8))]);
    assert.deepEqual(texts, textsOf(messages.slice(-10, -8)));
    assert.deepEqual(second.eventsOf("gap"), []);
  });
}
