// A worker that gets several jobs of one key in a delivery.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Client } from "../dist/node.js";
import { a, eventually, Network, topicOf } from "./support.js";

const KEYS = ["x", "y", "z"];
const STEPS = 400;
const upTo = (count) => [...Array(count).keys()].map((step) => `${step}/1`);

async function withKeyedJobs(t) {
  const network = new Network();
  const client = new Client(network.connect([a]), { pack: true, onWarning: () => {} });
  t.after(() => client.close({ flush: false }));
  for (let step = 0; step < STEPS; step++) for (const key of KEYS) await client.send(topicOf(t), `${step}`, { key });
  await client.flush();
  const sent = (field) => network.sockets.flatMap((socket) => socket.sent).filter((frame) => field in frame);
  return { client, sent, runs: Object.fromEntries(KEYS.map((key) => [key, []])) };
}

test("a fast worker runs the jobs of a key in order, and none behind one that has failed", async (t) => {
  const { client, sent, runs } = await withKeyedJobs(t);
  // So that no pause of this machine counts as a slow job.
  const now = performance.now();
  const { mock } = t.mock.method(performance, "now", () => now);
  const running = new Set();
  const handler = async ({ key, text, attempt }) => {
    runs[key].push(running.has(key) ? "overlap" : `${text}/${attempt}`);
    running.add(key);
    await new Promise(setImmediate);
    running.delete(key);
    if (key === "x" && text === "300" && attempt === 1) throw new Error("failed");
  };

  const options = { group: "g", ordered: "key", concurrency: 8, retryDelaysMs: [0] };
  const worker = await client.work(topicOf(t), handler, options);
  await eventually(() => Object.values(runs).flat().length > KEYS.length * STEPS);
  mock.restore();
  await worker.close();

  assert.deepEqual(runs, { x: upTo(STEPS).toSpliced(301, 0, "300/2"), y: upTo(STEPS), z: upTo(STEPS) });
  assert.ok(sent("chained").some(({ chained }) => chained >= 64));
});

test("the jobs behind a slow one of their key go back, and the other keys go on", async (t) => {
  const { client, sent, runs } = await withKeyedJobs(t);
  const slow = Promise.withResolvers();
  const handler = async ({ key, text, attempt }) => {
    runs[key].push(`${text}/${attempt}`);
    if (key === "x" && text === "100") await slow.promise;
  };

  const worker = await client.work(topicOf(t), handler, { group: "g", ordered: "key", concurrency: 2 });
  await eventually(() => sent("release").length && runs.y.length === STEPS && runs.z.length === STEPS);
  assert.deepEqual(runs.x, upTo(101));
  slow.resolve();
  await eventually(() => runs.x.length === STEPS);
  await worker.close();

  assert.deepEqual(runs, { x: upTo(STEPS), y: upTo(STEPS), z: upTo(STEPS) });
});
