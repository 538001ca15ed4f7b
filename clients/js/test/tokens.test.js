import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:net";
import { test } from "node:test";

import { Client, memoryStore, proveKey, provenSender, storedKey } from "../dist/index.js";
import { PYTHON } from "./dev-relay.js";
import { a, b, eventually, jwt, keyNumber, Network, openPublisher, openSubscriber } from "./support.js";
import { inSequence, loseAnswer, put, signed, storedIn, take, timeless, topicOf, untilEvent } from "./support.js";

const withToken = (token) => ({ relay: new Network().connect([a], { token }) });

test("a token for a prefix works in its topics: größer, or ≥?", async (t) => {
  const options = withToken(jwt({ topic_prefixes: ["/test/1/a token for a prefix"] }));
  await put(a, signed(t, keyNumber(1), 2, "behind a gap"));
  await (await openPublisher(t, options)).publish("allowed");
  const subscriber = await openSubscriber(t, options);
  assert.deepEqual((await take(subscriber, 2)).sort(), ["allowed", "behind a gap"]);
});

test("a token for another topic is an error, after one fresh token for each opening", async (t) => {
  let calls = 0;
  const options = withToken(() => (calls++, jwt({ topics: ["/other/1/room"] })));
  for (const open of [openPublisher, openSubscriber]) await assert.rejects(open(t, options), { status: 403 });
  assert.equal(calls, 3);
});

test("a stream and a publisher go on when their token expires", async (t) => {
  let [calls, lifetimeS] = [0, 1];
  const options = withToken(() => (calls++, jwt({ topics: [topicOf(t)] }, lifetimeS)));
  // On a slow machine even a fresh token may expire before it is used.
  const patiently = (open) => open(t, options).catch((error) => (assert.equal(error.status, 401), patiently(open)));
  const publisher = await patiently(openPublisher);
  const subscriber = await patiently(openSubscriber);
  const before = calls;
  lifetimeS = 3600;

  await eventually(async () => (await subscriber.receive(0), calls > before));
  await publisher.publish("after the expiry");

  assert.deepEqual(await take(subscriber, 1), ["after the expiry"]);
  assert.equal(calls, before + 1);
});

test("a fresh token that is refused is an error", async (t) => {
  let calls = 0;
  const options = withToken(async () => (calls++, jwt({ topics: [topicOf(t)], aud: "others" })));
  await assert.rejects(openSubscriber(t, options), { code: "client.refused", status: 401 });
  assert.equal(calls, 2);
});

const revoke = (t, ...options) =>
  execFileSync(PYTHON, ["-m", "luxrelay", "node", "token", "revoke-user", "--config", a.config, ...options, t.name]);
const bytesOf = (text) => new TextEncoder().encode(text);
const badGateway = () => new Response("<html>", { status: 502 });

test("opening waits for the successor of an expired token, but not for a fixed one", async (t) => {
  const [expired, valid] = [-60, 600].map((seconds) => jwt({ topics: [topicOf(t)] }, seconds));
  for (const open of [openPublisher, openSubscriber]) {
    let calls = 0;
    await open(
      t,
      withToken(() => (++calls < 6 ? expired : valid)),
    );
    await assert.rejects(open(t, withToken(expired)), { status: 401 });
  }
});

test("a message waits while the callback still has a revoked user's token", async (t) => {
  const issue = () => jwt({ sub: t.name, iat: Math.floor(Date.now() / 1000), topics: [topicOf(t)] });
  let token = issue();
  const publisher = await openPublisher(
    t,
    withToken(() => token),
  );
  revoke(t);
  await eventually(
    async () => (await fetch(`${a.url}/v1/limits`, { headers: { Authorization: `Bearer ${token}` } })).status === 401,
  );

  setTimeout(() => (token = issue()), 5000);

  assert.equal((await publisher.publish("kept")).seq, 1);
});

test("a revoked user learns why although another relay is down", async (t) => {
  const [network, token] = [new Network(), jwt({ sub: t.name, topics: [topicOf(t)] })];
  network.down.add(b);
  const relay = network.connect([a, b], { token });
  const [publisher, subscriber] = [await openPublisher(t, { relay }), await openSubscriber(t, { relay })];

  revoke(t);

  const revoked = { message: /has revoked this user's tokens/ };
  await assert.rejects(subscriber.receive(60_000), revoked);
  await assert.rejects(publisher.publish("refused"), revoked);
  await assert.rejects(openSubscriber(t, { relay }), revoked);
});

test("a banned user with a token callback learns why, also of a line that a proxy has left in doubt", async (t) => {
  const [network, token] = [new Network(), () => jwt({ sub: t.name, topics: [topicOf(t)] })];
  const relay = network.connect([a, b], { token });
  const publisher = await openPublisher(t, { relay });
  const subscriber = await openSubscriber(t, { relay: new Network().connect([a], { token }) });
  network.onRequest = (_, to) => (to === b ? badGateway() : undefined);
  network.onPublish.push(badGateway);

  revoke(t, "--days", "1");

  await assert.rejects(subscriber.receive(60_000), /has revoked this user's tokens.*unless the user is banned/);
  await assert.rejects(publisher.publish("in doubt"), /may have been stored by http.*has revoked this user's tokens/);
  await assert.rejects(publisher.publish("next"), /was refused.*has revoked this user's tokens/);
  await publisher.flush();
  assert.deepEqual(publisher.stats, { stored: 0, refused: 1, unknown: 1, pending: 0 });
  assert.match(publisher.warnings[0].message, /status 502 from a proxy: the relay behind it is down/);
});

test("a revoked user goes on if only the first fresh token is too early", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a], { token: () => a.token }) });
  const revoked = () => Response.json({ code: "gateway.token", where: "revoked user" }, { status: 401 });
  network.onPublish.push(revoked, revoked);
  await publisher.publish("with the second");
});

test("a line in doubt is given back when a fixed token ends, and keeps its sequence", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]) });
  network.onPublish.push(badGateway, () => Response.json({ code: "gateway.token" }, { status: 401 }));

  await assert.rejects(publisher.publish("in doubt"), { message: /may have been/, payloads: [bytesOf("in doubt")] });

  assert.equal((await publisher.publish("next")).seq, 2);
});

const BUDGET = { unit: "bytes", limit: 20_000, excess: 300, freesInMs: 60_000 };

/** Answers a publish as a relay at which the user's budget has no room for its first message. */
function overBudget(network) {
  const count = Buffer.from(network.published.at(-1).body).toString("latin1").split("line").length - 1;
  const receipt = { verdict: "ignore", stored: false, code: 1006, reason: "budget", budget: BUDGET };
  return Response.json({ receipts: Array(count).fill(receipt) });
}

test("lines that are no smaller than one over the budget fail without a request, and others go on", async (t) => {
  const [network, store] = [new Network(), memoryStore()];
  const publisher = await openPublisher(t, { relay: network.connect([a]), store });
  await publisher.publish("a longer line, before");
  network.onPublish.push(() => overBudget(network));
  const long = (count) => Array(count).fill("a long line");

  const results = await Promise.allSettled([...long(2), "line", ...long(298)].map((text) => publisher.publish(text)));

  assert.equal(results.filter(({ reason }) => reason?.verdictCode === 1006).length, 300);
  assert.equal(network.published.length, 3);
  await publisher.publish("a long line, later");
  await publisher.close();
  await (await openPublisher(t, { store })).close();
  assert.deepEqual(
    await storedIn(a, publisher.lane),
    inSequence(["a longer line, before", "line", "a long line, later"]),
  );
});

test("send gives its own message back with an earlier refusal, which has the budget's fields", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]) });
  network.onPublish.push(() => overBudget(network));
  await publisher.send("a line");
  await publisher.publish("hi").catch(() => undefined);

  await assert.rejects(publisher.send("next", { id: "7" }), (error) => {
    assert.deepEqual([error.payloads, error.options[1].id], [[bytesOf("a line"), bytesOf("next")], "7"]);
    assert.deepEqual(error.budget, BUDGET);
    return true;
  });
});

test("the lines of a lost request wait together for the relay that may have them", async (t) => {
  const network = timeless();
  let offsetMs = 0;
  const publisher = await openPublisher(t, { relay: network.connect([a, b]), clock: () => Date.now() + offsetMs });
  await publisher.publish("first line");
  const refusals = [0, 15_000, 0, 0].map((ms) => () => ((offsetMs += ms), overBudget(network)));
  network.onPublish.push(() => (network.down.add(a), badGateway()), ...refusals);

  const results = await Promise.allSettled([1, 2, 3].map(() => publisher.publish("line")));

  for (const { reason } of results) assert.match(reason.message, /stored by http.*later attempt was refused: budget/);
});

test("a relay that a subscription has lost, or that takes no connection, leaves no line in doubt", async (t) => {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const closed = `http://127.0.0.1:${server.address().port}`;
  await once(server.close(), "close");

  for (const subscribes of [true, false]) {
    const network = new Network();
    const relay = network.connect([a, b]);
    const publisher = await openPublisher(t, { relay });
    if (subscribes) {
      const subscriber = await openSubscriber(t, { relay });
      network.stop(a);
      await untilEvent(subscriber, "reconnected");
    } else network.onPublish.push(() => (network.down.add(a), fetch(closed)));
    network.onPublish.push(...Array(2).fill(() => overBudget(network)));

    await assert.rejects(publisher.publish("line"), /the message was refused: budget/);
  }
});

test("a callback that fails is asked again", async (t) => {
  let calls = 0;
  const options = withToken(async () => (++calls < 3 ? assert.fail("the backend is away") : a.token));
  await Promise.all([openPublisher(t, options), openSubscriber(t, options)]);
  assert.equal(calls, 3);
});

test("a topic that only the next token has is opened", async (t) => {
  for (const open of [openPublisher, openSubscriber]) {
    let calls = 0;
    await open(
      t,
      withToken(() => jwt({ topics: [calls++ ? topicOf(t) : "/other/1/room"] })),
    );
    assert.equal(calls, 2);
  }
});

/** Returns a user whose token is refused at each publish, so that a change of `scope` applies at once. */
function userOf(t) {
  const user = { scope: "read publish", network: new Network() };
  const token = () => user.scope && jwt({ topics: [topicOf(t)], scope: user.scope });
  user.relay = user.network.connect([a], { token });
  user.becomes = (scope) => {
    user.scope = scope;
    user.network.onPublish.push(() => Response.json({ code: "gateway.token" }, { status: 401 }));
  };
  return user;
}

for (const [who, scope, status] of [
  ["a muted user", "read", 403],
  ["a user who has logged out", null, 401],
]) {
  test(`the refused lines of ${who} are given back and never sent`, async (t) => {
    const [user, store] = [userOf(t), memoryStore()];
    const publisher = await openPublisher(t, { relay: user.relay, store });
    await publisher.publish("before");
    user.becomes(scope);

    const [first, second] = await Promise.allSettled(["one", "two"].map((text) => publisher.publish(text)));
    await publisher.send("three");
    const third = await publisher.flush().catch((error) => error);
    user.scope = "read publish";
    await publisher.publish("after");
    await publisher.close();
    await (await openPublisher(t, { store })).close();

    const errors = [first.reason, second.reason, third];
    assert.deepEqual(
      errors.map(({ cause, payloads }) => [cause.status, `${Buffer.from(...payloads)}`]),
      ["one", "two", "three"].map((text) => [status, text]),
    );
    assert.deepEqual(await storedIn(a, publisher.lane), inSequence(["before", "after"]));
  });
}

test("a refusal does not settle a line whose earlier attempt went unanswered", async (t) => {
  const user = userOf(t);
  const publisher = await openPublisher(t, { relay: user.relay });
  user.network.onPublish.push(loseAnswer);
  user.becomes("read");

  const doubtful = publisher.publish("in doubt");
  await assert.rejects(publisher.publish("behind it"), /was refused/);
  assert.equal(publisher.stats.pending, 1);
  user.scope = "read publish";
  await Promise.all([doubtful, publisher.publish("after")]);

  assert.deepEqual(await storedIn(a, publisher.lane), inSequence(["in doubt", "after"]));
});

test("a subscription that is opening can be aborted, and a publish by closing without a flush", async (t) => {
  const abort = new AbortController();
  const options = withToken(() => (abort.abort("left the page"), new Promise(() => {})));
  await assert.rejects(openSubscriber(t, { ...options, signal: abort.signal }), (reason) => reason === "left the page");

  let isAsked = false;
  const client = new Client(withToken(() => ((isAsked = true), new Promise(() => {}))).relay);
  const publishing = assert.rejects(client.publish(topicOf(t), "never sent"), /the client is closed/);
  await eventually(() => isAsked);
  await assert.rejects(client.close({ flush: false }), /the client is closed/);
  await publishing;
});

test("a token that names a proven key publishes no other's messages", async (t) => {
  const store = memoryStore();
  const proof = proveKey(await storedKey(store), "alice at example.org");
  const options = withToken(jwt({ topics: [topicOf(t)], senders: [provenSender(proof, "alice at example.org")] }));

  await (await openPublisher(t, { ...options, store })).publish("by the proven key");
  await assert.rejects((await openPublisher(t, options)).publish("by another"), /not allow this sender's key/);
  for (const wrong of [proof, `${proof}00`, "", "01.", undefined]) {
    assert.equal(provenSender(wrong, "mallory at example.org"), undefined);
  }
});
