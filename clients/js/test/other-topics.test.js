// Trouble in one topic does not slow a client's other topics.
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test } from "node:test";

import { Client } from "../dist/index.js";
import { topicNamespace } from "../dist/namespace.js";
import { QueueLimit } from "../dist/queue-limit.js";
import { a, eventually, Network, topicOf } from "./support.js";

const RECORDS = 10_000;

/** Returns an answer that says the same of each message of a request. */
function answering(receipt, problem) {
  return (body) => {
    const receipts = [];
    for (let at = 0; at < body.length; at += 26 + body.readUInt16BE(at + 20) + body.readUInt32BE(at + 22)) {
      receipts.push({ verdict: "ignore", stored: false, reason: "trouble", ...receipt });
    }
    return Response.json({ receipts, ...problem }, { status: problem ? 504 : 200 });
  };
}

for (const [trouble, answer] of Object.entries({
  full: answering({ code: 1211, retryAfterMs: 200 }),
  "over its rate": answering({ code: 1006, retryAfterMs: 200 }),
  refused: answering({ code: 1003, verdict: "reject" }),
  unreplicated: answering({ code: 0 }, { code: "gateway.replicas" }),
  slow: (_, signal) => new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason))),
})) {
  test(`a topic that is ${trouble} leaves another its queue and its large requests`, async (t) => {
    const [network, troubled, healthy] = [new Network(), `${topicOf(t)}/troubled`, topicOf(t)];
    const client = new Client(network.connect([a]), { onWarning() {}, pack: true });
    t.after(() => client.close({ flush: false }).catch(() => {}));
    const isTo = (topic, { body }) => body.subarray(0, 20).toHex() === topicNamespace(topic);
    const route = (forward) => {
      const request = network.published.at(-1);
      network.onPublish.push(route);
      return isTo(troubled, request) ? answer(Buffer.from(request.body), request.signal) : forward();
    };
    network.onPublish.push(route);
    for (let count = 0; count < 5000; count++) client.send(troubled, randomBytes(30)).catch(() => {});
    await eventually(() => network.published.length);

    for (let count = 0; count < RECORDS; count++) await client.send(healthy, `record ${count}`);
    await client.flush(healthy);

    const requests = network.published.filter((request) => isTo(healthy, request)).length;
    assert.ok(requests < 20, `${requests} requests`);
    assert.equal(client.stats.stored, RECORDS);
    if (trouble === "slow") assert.ok(!network.published[0].signal.aborted, "it has waited for the timeout");
  });
}

test("a topic may queue what it has stored in the last second, and at least 4,096 records", () => {
  const limit = new QueueLimit();
  const room = (...counts) => counts.map((count) => limit.hasRoom(count, 0));
  assert.deepEqual(room(4095, 4096), [true, false]);
  for (const atMs of [0, 600, 1200]) limit.update(10_000, atMs);
  assert.deepEqual(room(19_999, 20_000), [true, false]);
  assert.equal(limit.hasRoom(1, 32 * 2 ** 20), false);
  limit.update(0, 5000);
  assert.deepEqual(room(4095, 4096), [true, false]);
});
