// Topics by name: subscriptions by pattern, listings, and what a client tells a relay.
import assert from "node:assert/strict";
import { test } from "node:test";

import { ArgumentError, Client, memoryStore, RemoteError } from "../dist/index.js";
import { topicNamespace } from "../dist/namespace.js";
import { Position } from "../dist/position.js";
import { SavedPosition } from "../dist/saved-position.js";
import { a, b, direct, frameOf, isLive, jwt, keyNumber, Network, openSubscriber } from "./support.js";
import { put, signed, take, topicOf, untilEvent } from "./support.js";

const alice = keyNumber(1);
const under = (t, path) => `${topicOf(t)}/${path}`;
const follow = (t, options, pattern = under(t, "*")) => openSubscriber(t, options, { pattern });
const sorted = async (subscriber, count) => (await take(subscriber, count)).sort();

/** Returns a message of a topic below the test's, whose text is the path and the sequence. */
function line(t, path, seq = 1, fields = {}) {
  return { ...signed({ name: `${t.name}/${path}` }, alice, seq, `${path}${seq}`, fields), topic: under(t, path) };
}

function clientOf(t, relay = direct(a)) {
  const client = new Client(relay);
  t.after(() => client.close());
  return client;
}

test("a pattern has the topics that match, also later ones, and each message names its own", async (t) => {
  const client = clientOf(t);
  for (const path of ["größer", "a/deeper", "a/alarm"]) await client.publish(under(t, path), path);
  const subscriber = await client.subscribe({ pattern: [under(t, "*"), under(t, "*/alarm"), under(t, "b/**")] });
  for (const path of ["a/deeper/alarm", "b/c/d"]) await client.publish(under(t, path), path);

  const seen = [];
  for await (const { topic, text } of subscriber) if (seen.push([topic, text]) === 3) break;

  const expected = ["a/alarm", "b/c/d", "größer"].map((path) => [under(t, path), path]);
  assert.deepEqual(seen.sort(), expected);
  const listed = await client.topics(under(t, "a/*"));
  assert.deepEqual(
    listed.map(({ name, messages, lanes }) => [name, messages, lanes]),
    ["a/alarm", "a/deeper"].map((path) => [under(t, path), 1, 1]),
  );
  assert.equal((await client.history(under(t, "größer"))).messages[0].topic, under(t, "größer"));
});

test("what is no pattern is refused, and a topic that looks like one gets a warning", async (t) => {
  const client = clientOf(t);
  for (const pattern of ["", "/a/truck-*", "/a/**/b", "\ud800", "a".repeat(513), 7, null, [], Array(17).fill("*")]) {
    await assert.rejects(client.subscribe({ pattern }), ArgumentError);
    await assert.rejects(client.topics(pattern), ArgumentError);
  }
  const warn = t.mock.method(console, "warn", () => {});
  await client.publish(under(t, "*"), "a star is legal");
  await client.subscribe(under(t, "c++"));

  assert.deepEqual(await take(await client.subscribe(under(t, "*")), 1), ["a star is legal"]);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[1], /no wildcards.*pattern:/);

  for (const last of [">", "#", "+/a", "c++/*"]) await client.subscribe({ pattern: under(t, last) });
  assert.equal(warn.mock.callCount(), 4);
  assert.match(warn.mock.calls[3].arguments[1], /wildcards are \* .* \*\* /);
});

for (const [name, start, stored] of [
  ["latest", () => "latest", []],
  ["the last message", () => ({ last: 1 }), ["x2", "y1"]],
  ["a time", (ms) => new Date(ms), ["x2"]],
]) {
  test(`a start at ${name} counts once, and a topic that begins while the reader is away comes whole`, async (t) => {
    const old = { timestamp: Date.now() - 1000 };
    await put(a, line(t, "x", 1, old), line(t, "x", 2), line(t, "y", 1, old));
    const options = { store: memoryStore(), start: start(old.timestamp + 1) };
    const first = await follow(t, options);
    assert.deepEqual(await sorted(first, stored.length), stored);
    await untilEvent(first, "live");
    await first.close();

    await put(a, line(t, "y", 2), line(t, "y", 3), line(t, "z", 1), line(t, "z", 2));
    const second = await follow(t, options);

    assert.deepEqual(await sorted(second, 4), ["y2", "y3", "z1", "z2"]);
    await untilEvent(second, "live");
  });
}

test("a later run may add a pattern", async (t) => {
  await put(a, line(t, "x"), line(t, "deep/y"));
  const store = memoryStore();
  const first = await follow(t, { store });
  await take(first, 1);
  await first.ack();
  await first.close();

  const second = await follow(t, { store, start: "latest" }, [under(t, "*"), under(t, "deep/*")]);

  assert.deepEqual(await take(second, 1), ["deep/y1"]);
  await untilEvent(second, "live");
});

test("20,000 positions resume after a reload and at another relay", async (t) => {
  const [store, network] = [memoryStore(), new Network()];
  let name;
  const watched = { ...store, lock: (value, signal) => store.lock((name = value), signal) };
  const read = ["x", "y", "z"].map((path) => line(t, path));
  await put(a, ...read);
  await (await follow(t, { store: watched })).close();
  // The real lanes lie among others, so that each is in another frame.
  const position = new Position();
  const saved = new SavedPosition(position, store, name);
  await saved.load();
  for (let index = 0; index < 20_000; index++) {
    const { namespaceId = index.toString(16).padStart(40, "0"), timestamp = 1 } = read[index / 9999]?.header ?? {};
    position.update(namespaceId, { seq: 1, timestamp });
  }
  await saved.save();
  const later = ["x", "y", "z"].map((path) => line(t, path, 2));
  await put(a, ...later);
  await put(b, ...read, ...later, line(t, "x", 3), line(t, "new"));

  const first = await follow(t, { store });
  assert.deepEqual(await sorted(first, 3), ["x2", "y2", "z2"]);
  await untilEvent(first, "live");
  await first.close();
  const second = await follow(t, { store, relay: network.connect([a, b]) });
  await untilEvent(second, "live");
  network.stop(a);

  assert.deepEqual(await sorted(second, 2), ["new1", "x3"]);
  await untilEvent(second, "live", 2);
});

test("saving costs no more for each message at ten times the lanes, and every reload has it all", async () => {
  const costs = [];
  for (const count of [500, 5000]) {
    const store = memoryStore();
    let [bytes, position, saved] = [0];
    const counting = { ...store, set: (name, text) => ((bytes += text.length), store.set(name, text)) };
    const reload = () => (saved = new SavedPosition((position = new Position()), counting, "position")).load();
    await reload();
    const messages = 2.5 * count;
    for (let index = 1; index <= messages; index++) {
      const lane = (index % count).toString(16).padStart(40, "0");
      position.update(lane, { seq: position.of(lane).seq + 1 });
      position.handled.add({ contentId: index.toString(16).padStart(16, "0") });
      await saved.save();
      if (index % (messages / 5)) continue;
      const before = [[...position.lanes], position.handled.last(1000)];
      await reload();
      assert.deepEqual([[...position.lanes].sort(), position.handled.last(1000)], [before[0].sort(), before[1]]);
    }
    costs.push(bytes / messages);
  }
  assert.ok(costs[1] < 1.05 * costs[0] && costs[1] < 4096, `bytes for each message: ${costs}`);
});

test("a gap is filled from another relay, also in a run that has not heard the topic's name", async (t) => {
  const [first, second] = [line(t, "x", 1), line(t, "x", 2)];
  await put(a, second);
  const store = memoryStore();
  const alone = await follow(t, { store });
  assert.deepEqual(await take(alone, 1), ["x2"]);
  await alone.ack();
  await alone.close();
  await put(b, first);

  const message = await (await follow(t, { store, relay: new Network().connect([a, b]) })).receive(60_000);

  assert.deepEqual([message.topic, message.text, message.late], [under(t, "x"), "x1", true]);
});

test("a subscriber leaves a relay that lacks a topic of its second pattern", async (t) => {
  await put(b, line(t, "deep/x"));
  const relay = new Network().connect([a, b], { timeoutMs: 1000 });
  assert.deepEqual(await take(await follow(t, { relay }, [under(t, "*"), under(t, "deep/*")]), 1), ["deep/x1"]);
});

const naming = (topic) => JSON.stringify({ type: "topic", topic });
for (const [name, frames] of Object.entries({
  "a name that does not match": (t) => [naming(under(t, "deep/x")), frameOf(line(t, "deep/x"))],
  "a message under the name of another topic": (t) => [naming(under(t, "x")), frameOf(line(t, "y"))],
  "a message without a name": (t) => [frameOf(line(t, "x"))],
  "a name that is no text": () => [naming(7)],
})) {
  test(`${name} is rejected`, async (t) => {
    const network = new Network();
    network.onFrame = (frame) => (isLive(frame) ? [...frames(t), frame] : [frame]);
    const subscriber = await follow(t, { relay: network.connect([a]) });
    await untilEvent(subscriber, "rejected");
    assert.ok(subscriber.eventsOf("rejected")[0].error instanceof RemoteError);
  });
}

test("a pattern has what the token allows, and more with the next token", async (t) => {
  await put(a, line(t, "own/x"), line(t, "other/x"));
  let prefixes = [under(t, "own/")];
  const token = () => jwt({ sub: t.name, topic_prefixes: prefixes });
  const client = clientOf(t, direct({ url: a.url, token }));
  const subscriber = await follow(t, { relay: client.relay }, under(t, "**"));
  assert.deepEqual(await take(subscriber, 1), ["own/x1"]);
  await untilEvent(subscriber, "live");
  await assert.rejects(client.subscribe({ pattern: under(t, "other/*") }), { status: 403 });
  await client.subscribe({ pattern: [under(t, "other/*"), under(t, "own/*")] }, { start: "latest" });

  prefixes = [under(t, "")];
  await client.subscribe(under(t, "other/x")); // refused at first, so the socket gets a fresh token

  assert.deepEqual(await take(subscriber, 1), ["other/x1"]);
  await untilEvent(subscriber, "live", 2);
});

test("a withheld name is in no request, and its messages match once another client has given it", async (t) => {
  const [network, topic] = [new Network(), under(t, "secret")];
  const client = clientOf(t, network.connect([a], { withholdTopics: true }));
  const subscriber = await follow(t);
  await client.publish(topic, "by HTTP");
  await take(await client.subscribe(topic), 1);
  await client.history(topic);
  const overSocket = clientOf(t, direct(a, { withholdTopics: true }));
  await take(await overSocket.subscribe(topic), 1);
  await overSocket.publish(topic, "by socket");

  const sent = JSON.stringify([network.requests, network.sockets.map(({ sent }) => sent)]);
  assert.ok(sent.includes(topicNamespace(topic)) && !sent.includes("secret"));
  assert.ok(network.sockets.every(({ protocols }) => !protocols.some((each) => each.startsWith("luxrelay.topic."))));
  assert.deepEqual(await client.topics(under(t, "*")), []);
  await clientOf(t).publish(topic, "named");
  assert.deepEqual(await sorted(subscriber, 3), ["by HTTP", "by socket", "named"]);
});
