import assert from "node:assert/strict";
import { once } from "node:events";
import { connect as dial, createServer } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, connect } from "../dist/index.js";
import { topicNamespace } from "../dist/namespace.js";
import { Uplink } from "../dist/uplink.js";
import { a, loseRequest, Network, openPublisher, timeless, topicOf } from "./support.js";

/** Forwards to relay A at `up` and `down` bytes a second, which the test may change. */
async function lineOf(t) {
  const line = { up: Infinity, down: Infinity, sockets: [] };
  const forward = async (source, sink, way) => {
    for await (const chunk of source) {
      for (let at = 0; at < chunk.length; at += 8192) {
        const packet = chunk.subarray(at, at + 8192);
        if (line[way] < Infinity) await sleep((1000 * packet.length) / line[way]);
        sink.write(packet);
      }
    }
  };
  const server = createServer((near) => {
    const far = dial(new URL(a.url).port, "127.0.0.1");
    line.sockets.push(near, far);
    const end = () => [near, far].forEach((each) => each.destroy());
    for (const each of [forward(near, far, "up"), forward(far, near, "down")]) each.then(end, end);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => (server.close(), line.sockets.forEach((each) => each.destroy())));
  return Object.assign(line, { url: `http://127.0.0.1:${server.address().port}` });
}

test("a message that arrives for longer than the timeout ends neither its socket nor a publish behind it", async (t) => {
  const [line, events, payload] = [await lineOf(t), [], new Uint8Array(800_000).fill(7)];
  await (await openPublisher(t)).publish(payload);
  line.down = 100_000;
  const client = new Client(connect(line.url, a.token, { timeoutMs: 4000, connectMs: 60_000 }), {
    onWarning: (error) => events.push(error.message),
  });
  t.after(() => client.close({ flush: false }));
  const subscriber = await client.subscribe(topicOf(t), { onEvent: ({ type }) => events.push(type) });
  const [message] = await Promise.all([subscriber.receive(60_000), client.publish(`${topicOf(t)}/other`, "small")]);
  assert.deepEqual(message.payload, payload);
  assert.deepEqual(
    events.filter((each) => each !== "live"),
    [],
  );
});

test("an upload that outlasts the timeout and the wait is sent once", async (t) => {
  const [line, posts] = [await lineOf(t), []];
  const counting = (url, init) => (init.body && posts.push(url), fetch(url, init));
  const relay = connect(line.url, a.token, { timeoutMs: 4000, connectMs: 60_000, fetch: counting });
  const publisher = await openPublisher(t, { relay, waitMs: 6000 });
  line.up = 50_000;
  await publisher.publish(new Uint8Array(400_000));
  assert.equal(posts.length, 1);
});

test("a batch is halved after a request without an answer", async (t) => {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a]) });
  await publisher.publish("x");
  network.requests.length = 0;
  network.onPublish.push(loseRequest);
  await Promise.all(Array.from({ length: 100 }, () => publisher.send("x")));
  await publisher.flush();
  const [lost, next, last] = network.published.map(({ body }) => body.length);
  assert.deepEqual([next, last], [lost / 2, lost / 2]);
});

test("a message that has grown too old on its way is dated for its arrival", async (t) => {
  const [network, realNow] = [timeless(), performance.now.bind(performance)];
  let [uploadedMs, clockMs] = [0, -15_000];
  t.mock.method(performance, "now", () => realNow() + uploadedMs);
  const publisher = await openPublisher(t, {
    relay: network.connect([a]),
    waitMs: Infinity,
    clock: () => Date.now() + clockMs,
  });
  network.onPublish.push(() => {
    [uploadedMs, clockMs] = [35_000, 0];
    const receipts = [{ stored: false, verdict: "ignore", code: 1008, reason: "too old" }];
    return Response.json({ code: "gateway.refused", receipts }, { status: 422 });
  });
  await publisher.publish(new Uint8Array(500_000));
  const [head] = (await (await fetch(`${a.url}/v1/namespaces?parent=${topicNamespace(topicOf(t))}`)).json()).heads;
  assert.ok(head.latestTimestamp > Date.now());
});

test("a batch takes half a second of a slow link, and a long round trip is not taken for one", () => {
  const settled = (bytesPerMs, roundTripMs) => {
    const uplink = new Uplink();
    uplink.measured(0, roundTripMs);
    for (let count = 0; count < 4; count++) uplink.measured(uplink.window, roundTripMs + uplink.window / bytesPerMs);
    return uplink;
  };
  const slow = settled(32, 50);
  assert.ok(Math.abs(slow.window - 16_000) < 1000);
  assert.ok(settled(100_000, 300).window > 2 ** 20);
  slow.measured(2 ** 21, 50 + 2 ** 21 / 32);
  assert.deepEqual([slow.leadMs(2 ** 21), slow.leadMs(100_000)], [55_536, 0]);
});

test("backlogs wait for room, the smaller first, and a small batch passes them", async () => {
  const [uplink, order, { signal }] = [new Uplink(), [], new AbortController()];
  const send = (bytes) => uplink.taking(bytes, signal, () => (order.push(bytes), sleep(1)));
  await Promise.all([40_000, 60_000, 50_000, 300].map(send));
  assert.deepEqual(order, [40_000, 300, 50_000, 60_000]);
});

test("a relay that takes two seconds for any batch does not shrink the batches", () => {
  const uplink = new Uplink();
  uplink.measured(0, 1);
  for (let count = 0; count < 5; count++) uplink.measured(uplink.window, 2000 + (count % 2 ? 100 : -100));
  assert.ok(uplink.window > 2 ** 17, `${uplink.window}`);
});
