// Clients leave a relay that lags or is impaired for a better one. A and B are not peers.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Failover } from "../dist/failover.js";
import { HeadPoll } from "../dist/head-poll.js";
import { readHistory } from "../dist/history.js";
import { Member } from "../dist/server/member.js";
import { a, b, eventually, keyNumber, Network, openPublisher, openSubscriber, put, signed } from "./support.js";
import { storedIn, take, topicOf } from "./support.js";

const BRIEF = { timeoutMs: 1500 };
const entry = { trouble: "cut-off", reason: "it hears none of its peers", refused: false };
const IMPAIRED = { publish: entry, subscribe: entry, history: entry, groups: entry };

/** Returns a network in which the relays of `impaired` say so. */
function networkWith(...relays) {
  const network = Object.assign(new Network(), { impaired: new Set(relays) });
  network.onLimits = (limits, _, relay) => (limits.impaired = network.impaired.has(relay) ? IMPAIRED : undefined);
  return network;
}

for (const refused of [false, true]) {
  test(`a new head is found ${refused ? "by pages if the changes are refused" : "without listing idle lanes"}`, async (t) => {
    const network = new Network();
    const idle = Array.from({ length: 40 }, (_, index) => signed(t, keyNumber(10 + index), 1, "old"));
    await put(b, ...idle);
    const absent = () => Response.json({ code: "gateway.absent" }, { status: 404 });
    network.onRequest = (url) => (refused && url.includes("/v1/changes") ? absent() : undefined);
    const relays = new Failover(network.connect([a, b]), topicOf(t), t.signal);
    const poll = new HeadPoll(relays.all[1]);
    await poll.next();

    const fresh = signed(t, keyNumber(1), 1, "new");
    await put(b, fresh);
    const heads = await poll.next();
    assert.equal(heads.length, refused ? 41 : 1);
    assert.ok(heads.some(({ lane }) => lane === fresh.header.namespaceId));
  });
}

test("publishers, a start and history pass over an impaired relay, and one says why", async (t) => {
  const relay = networkWith(a).connect([a, b]);
  const publishers = [await openPublisher(t, { relay }), await openPublisher(t, { relay })];
  for (const [index, publisher] of publishers.entries()) await publisher.publish(`line ${index}`);

  assert.deepEqual(await storedIn(b, publishers[0].lane), [[1, "line 0"]]);
  assert.match(
    publishers.flatMap(({ warnings }) => warnings).join("|"),
    /^[^|]*none of its peers; continuing at[^|]*$/,
  );
  assert.deepEqual(await take(await openSubscriber(t, { relay, start: { last: 1 } }), 1), ["line 1"]);
  const page = await readHistory(relay, topicOf(t), {});
  assert.deepEqual([page.messages.length, page.incomplete], [2, undefined]);
});

test("an open publisher and subscriber move when their relay becomes impaired", async (t) => {
  const network = networkWith();
  const relay = network.connect([a, b], BRIEF);
  const [publisher, subscriber] = [await openPublisher(t, { relay }), await openSubscriber(t, { relay })];
  network.impaired.add(a);
  await eventually(async () => {
    await publisher.publish("on");
    await subscriber.receive(50);
    return network.published.at(-1)?.url.startsWith(b.url) || (await storedIn(b, publisher.lane)).length;
  });
  await eventually(async () => (await subscriber.receive(0), subscriber.eventsOf("reconnected").length));
  assert.equal(subscriber.eventsOf("reconnected")[0].relay, b.url);
});

test("without a better relay all stay, and a page says that it may be incomplete", async (t) => {
  const network = networkWith(a, b);
  const relay = network.connect([a, b]);
  const publisher = await openPublisher(t, { relay });
  await publisher.publish("here");
  assert.deepEqual(await take(await openSubscriber(t, { relay }), 1), ["here"]);
  network.onRequest = async (url, { token }) => {
    if (!url.includes("/v1/history")) return undefined;
    const { headers } = network.requests.at(-1);
    const answer = await fetch(url, { headers: { ...headers, Authorization: `Bearer ${token}` } });
    const about = { ...JSON.parse(answer.headers.get("luxrelay-page")), impaired: IMPAIRED };
    return new Response(await answer.arrayBuffer(), { headers: { "luxrelay-page": JSON.stringify(about) } });
  };
  const warned = t.mock.method(console, "warn", () => {});

  const page = await readHistory(relay, topicOf(t), {});
  const older = await readHistory(relay, topicOf(t), { before: page.cursor });
  assert.deepEqual([page.messages.length, page.incomplete], [1, entry.reason]);
  assert.deepEqual([older.messages.length, older.cursor, older.incomplete], [0, undefined, entry.reason]);
  assert.equal(warned.mock.callCount(), 1);
});

for (const says of [true, false]) {
  test(`a member leaves a relay that ${says ? "is impaired" : "lags"}, and returns after that`, async (t) => {
    const network = says ? networkWith(a) : networkWith();
    const [events, job] = [[], signed(t, keyNumber(1), 1, "job")];
    await put(b, job);
    const options = { onEvent: (event) => events.push(event) };
    const member = await Member.join(network.connect([a, b], BRIEF), topicOf(t), "packers", options);
    t.after(() => member.close());
    assert.equal((await member.receive(60_000)).text, "job");
    assert.match(events[0].error.message, says ? /none of its peers/ : /it is behind/);

    network.impaired.clear();
    await put(a, job);
    await eventually(() => network.sockets.findLast(({ sent }) => sent.some(({ group }) => group)).relay === a);
  });
}

test("a subscriber that an impaired relay serves is told so, and stays ready", async (t) => {
  const network = networkWith();
  const subscriber = await openSubscriber(t, { relay: network.connect([a]) });
  const well = { connected: true, disconnectedSince: undefined, reason: "", lagMs: 0 };
  await eventually(async () => !(await subscriber.status(60_000)).lagMs); // until it is live, all may be unread
  assert.deepEqual(await subscriber.status(60_000), well);
  network.impaired.add(a);
  assert.deepEqual(await subscriber.status(60_000), { ...well, impaired: `${a.url}: ${entry.reason}` });
  network.impaired.clear();
  assert.deepEqual(await subscriber.status(60_000), well);
});
