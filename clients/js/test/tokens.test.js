import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { test } from "node:test";

import { a, eventually, jwtKey, keyNumber, Network, openPublisher, openSubscriber } from "./support.js";
import { put, signed, take, topicOf } from "./support.js";

function jwt(claims, lifetimeS = 3600) {
  const usual = { iss: "backend", aud: "relays", sub: "alice", scope: "read publish" };
  const exp = Math.ceil(Date.now() / 1000 + lifetimeS);
  const parts = [
    { alg: "HS256", typ: "JWT" },
    { ...usual, exp, ...claims },
  ];
  const text = parts.map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  return `${text}.${createHmac("sha256", jwtKey).update(text).digest("base64url")}`;
}

const withToken = (token) => ({ relay: new Network().connect([a], { token }) });

test("a token for a prefix works in its topics: größer, or ≥?", async (t) => {
  const options = withToken(jwt({ topic_prefixes: ["/test/1/a token for a prefix"] }));
  await put(a, signed(t, keyNumber(1), 2, "behind a gap"));
  await (await openPublisher(t, options)).publish("allowed");
  const subscriber = await openSubscriber(t, options);
  assert.deepEqual((await take(subscriber, 2)).sort(), ["allowed", "behind a gap"]);
});

test("a token for another topic is an error, and is not refreshed", async (t) => {
  let calls = 0;
  const options = withToken(() => (calls++, jwt({ topics: ["/other/1/room"] })));
  for (const open of [openPublisher, openSubscriber]) await assert.rejects(open(t, options), { status: 403 });
  assert.equal(calls, 1);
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

test("a callback that fails is asked again", async (t) => {
  let calls = 0;
  const options = withToken(async () => (++calls < 3 ? assert.fail("the backend is away") : a.token));
  await Promise.all([openPublisher(t, options), openSubscriber(t, options)]);
  assert.equal(calls, 3);
});
