// A topic that a roster limits to some members does not go to the relay of another firm.
import assert from "node:assert/strict";
import { test } from "node:test";

import { requireWithinLimits } from "../dist/firms.js";
import { Http } from "../dist/http.js";
import { Client, connect } from "../dist/index.js";
import { a, b, topicOf } from "./support.js";

/** Returns a client of A and B, which state these firms; `topic` is limited to the shipper. */
function between(t, topic, firms) {
  const tap = { postsToB: 0, isDown: false, limitedAt: [true, true] };
  const limitedTopics = [{ pattern: topic, members: ["shipper"] }];
  const relay = connect({ [a.url]: a.token, [b.url]: b.token }, "", {
    timeoutMs: 1000,
    connectMs: 60_000,
    async fetch(url, init) {
      const isA = url.startsWith(`${a.url}/`);
      if (isA && tap.isDown) throw new TypeError("fetch failed");
      if (!isA && init.method === "POST") tap.postsToB++;
      const response = await fetch(url, init);
      const firm = firms[Number(!isA)];
      if (!url.endsWith("/v1/limits")) return response;
      const limits = firm && tap.limitedAt[Number(!isA)] && { limitedTopics };
      const stated = { firm, replicaRelays: [], sharedTopics: [topic, `${topic}/open`], ...limits };
      return Response.json({ ...(await response.json()), ...stated }, { headers: { "luxrelay-time": Date.now() } });
    },
    webSocket() {
      throw new Error("a publisher needs no socket");
    },
  });
  tap.client = new Client(relay, { onWarning() {} });
  t.after(() => tap.client.close({ flush: false }).catch(() => {}));
  return tap;
}

for (const [kind, firm] of [
  ["a competitor", "south"],
  ["a relay that names no firm", undefined],
]) {
  test(`a limited topic waits for its own relay and does not go to ${kind}`, async (t) => {
    const topic = topicOf(t);
    const tap = between(t, topic, ["shipper", firm]);
    await tap.client.publish(topic, "first");
    tap.isDown = true;

    const order = tap.client.publish(topic, "second");
    await tap.client.publish(`${topic}/open`, "for all");
    const posts = tap.postsToB;
    await new Promise((resolve) => setTimeout(resolve, 500));
    tap.isDown = false;

    await order;
    assert.deepEqual([posts, tap.postsToB], [1, 1]);
  });
}

for (const [source, limitedAt] of [
  ["the spare relay", [false, true]],
  ["its own relay, while the spare has an older roster", [true, false]],
]) {
  test(`a client that has failed over learns a new limit from ${source}`, async (t) => {
    const topic = topicOf(t);
    const tap = between(t, topic, ["shipper", "south"]);
    tap.limitedAt = [false, false];
    await tap.client.publish(topic, "at home");
    tap.isDown = true;
    await tap.client.publish(topic, "at the spare");
    Object.assign(tap, { isDown: false, limitedAt });
    if (limitedAt[0]) await new Promise((resolve) => setTimeout(resolve, 5100));
    const posts = tap.postsToB;

    await tap.client.publish(topic, "limited");

    assert.deepEqual([posts > 0, tap.postsToB], [true, posts]);
  });
}

for (const [kind, suffix] of [
  ["of which its own relay has said nothing", ""],
  ["that its own relay does not share", "/private"],
]) {
  test(`a partner with an older roster gets no topic ${kind}`, async (t) => {
    const topic = topicOf(t);
    const tap = between(t, topic, ["shipper", "south"]);
    tap.limitedAt = [true, false];
    if (suffix) await tap.client.publish(topic + suffix, "at home");
    tap.isDown = true;

    const order = tap.client.publish(topic + suffix, "secret");
    await new Promise((resolve) => setTimeout(resolve, 500));
    tap.isDown = false;

    await order;
    assert.equal(tap.postsToB, 0);
  });
}

test("a limited topic fails among other firms, and works within one firm", async (t) => {
  const topic = topicOf(t);
  await assert.rejects(between(t, topic, ["east", "south"]).client.publish(topic, "x"), /known to share/);
  await between(t, topic, ["south", "south"]).client.publish(topic, "stays in the firm");
});

const TO_OWN = { pattern: "/x", members: ["own"] };
for (const [kind, listing, change, isAllowed] of [
  ["that both firms share", "own own partner", {}, true],
  ["that the partner does not share", "own own partner", { 2: { sharedTopics: [] } }, false],
  ["that only an older statement shares", "own own partner", { 0: { sharedTopics: [] } }, false],
  ["that a later relay of the firm limits", "own partner own", { 2: { limitedTopics: [TO_OWN] } }, false],
]) {
  test(`a topic ${kind} ${isAllowed ? "goes" : "does not go"} to the partner`, async (t) => {
    const firms = listing.split(" ");
    const urls = firms.map((_, index) => `http://127.0.0.1:${index + 1}`);
    let changed = {};
    let now = 0;
    t.mock.method(performance, "now", () => now);
    const connection = connect(Object.fromEntries(urls.map((url, index) => [url, `token${index}`])), "", {
      async fetch(url) {
        const index = urls.indexOf(new URL(url).origin);
        const stated = { bodyBytesMax: 1, firm: firms[index], sharedTopics: ["/x"], ...changed[index] };
        return Response.json(stated, { headers: { "luxrelay-time": Date.now() } });
      },
    });
    const publishAt = (index) => {
      now += 6000;
      return requireWithinLimits(new Http(urls[index], connection, "", new AbortController().signal), ["/x"], true);
    };
    await publishAt(0);
    await publishAt(firms.lastIndexOf("own"));
    changed = change;
    await publishAt(firms[2] === "own" ? 2 : 0);

    const atPartner = publishAt(firms.indexOf("partner"));

    await (isAllowed ? atPartner : assert.rejects(atPartner, /known to share/));
  });
}

test("lanes that become ready as an answer arrives share the next question", async () => {
  let asked = 0;
  let answer;
  const answered = new Promise((resolve) => (answer = resolve));
  const connection = connect({ [a.url]: a.token, [b.url]: b.token }, "", {
    async fetch() {
      asked++;
      await answered;
      return Response.json({ bodyBytesMax: 1, firm: "south" }, { headers: { "luxrelay-time": Date.now() } });
    },
  });
  const check = () => requireWithinLimits(new Http(b.url, connection, "", new AbortController().signal), ["/x"], true);
  const lanes = [check()];
  await new Promise((resolve) => setTimeout(resolve, 10));

  answer();
  while (lanes.length < 200) await lanes.push(check());
  await Promise.all(lanes);

  assert.ok(asked > 1 && asked < 20, `${asked} questions`);
});
