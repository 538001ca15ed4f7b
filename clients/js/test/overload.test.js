// Publishers at relays that are busy, slow or stuck.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { within } from "../dist/wait.js";
import { a, b, eventually, inSequence, Network, numbered, openPublisher, storedIn } from "./support.js";

const busy = (retryAfterMs) => () =>
  Response.json({ code: "gateway.busy", detail: "too many wait", retryAfterMs }, { status: 503 });
const postsTo = (network, relay) => network.published.filter(({ url }) => url.startsWith(`${relay.url}/`));
const questionsTo = (network, relay) => network.requests.filter(({ url }) => url === `${relay.url}/v1/limits`).length;

async function opened(t, options) {
  const network = new Network();
  const publisher = await openPublisher(t, { relay: network.connect([a, b], options) });
  await publisher.publish("the first and longest");
  network.requests.length = 0;
  return { network, publisher };
}

test("a busy relay is kept, and asked again when it says with fewer messages", async (t) => {
  const { network, publisher } = await opened(t);
  const times = [];
  network.onPublish = [1, 2, 3].map(() => () => (times.push(performance.now()), busy(200)()));

  await Promise.all(numbered(64).map((text) => publisher.publish(text)));

  const sizes = postsTo(network, a).map(({ body }) => body.length);
  assert.ok(sizes[0] > sizes[1] && sizes[1] > sizes[2], `${sizes}`);
  assert.ok(times[1] - times[0] >= 195 && times[2] - times[1] >= 195);
  assert.deepEqual([postsTo(network, b), publisher.warnings], [[], []]);
  assert.deepEqual(await storedIn(a, publisher.lane), inSequence(["the first and longest", ...numbered(64)]));
});

test("a relay that stays busy is left", async (t) => {
  const { network, publisher } = await opened(t, { timeoutMs: 1500 });
  const answer = (forward) => (postsTo(network, b).length ? forward() : (network.onPublish.push(answer), busy(500)()));
  network.onPublish.push(answer);

  await publisher.publish("second");

  assert.ok(postsTo(network, a).length > 1);
  assert.deepEqual((await storedIn(b, publisher.lane)).at(-1), [2, "second"]);
});

test("a slow answer is waited for while the relay answers other requests", async (t) => {
  const { network, publisher } = await opened(t, { timeoutMs: 3000 });
  network.onPublish.push(async (forward) => (await sleep(3500), forward()));

  await publisher.publish("second");

  assert.deepEqual([postsTo(network, a).length, postsTo(network, b).length, publisher.warnings], [1, 0, []]);
  assert.ok(questionsTo(network, a) > 0);
});

for (const [name, timeouts, change] of [
  ["reports a stalled disk", 1, (limits) => (limits.impaired = { publish: { reason: "its disk hangs" } })],
  ["never answers", 4, () => {}],
]) {
  test(`a relay that ${name} is left although it answers other requests`, async (t) => {
    const { network, publisher } = await opened(t, { timeoutMs: 1500 });
    network.onLimits = (limits, _, relay) => relay === a && change(limits);
    network.onPublish.push(async () => {
      const [{ signal }] = postsTo(network, a);
      await eventually(() => signal.aborted);
      throw signal.reason;
    });

    await publisher.publish("second");

    assert.equal(postsTo(network, b).length, 1);
    assert.ok(questionsTo(network, a) <= 4 * timeouts);
  });
}

test("the time for which this thread is blocked is not held against a relay", async () => {
  const late = () => new Error("late");
  const answer = await within(200, new AbortController().signal, late, async (signal) => {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 400);
    await sleep(1, undefined, { signal });
    return "answer";
  });
  assert.equal(answer, "answer");
});
