// The TypeScript client as the table drives it; vectors/lies/FORMAT.md has the lines it speaks.
import { once } from "node:events";
import { createInterface } from "node:readline";
import { setImmediate } from "node:timers/promises";

import { allow, now } from "./paced-clock.mjs";
import { connect, LuxRelayError, RemoteError, SigningKey } from "../../clients/js/dist/index.js";
import { Client, fileStore } from "../../clients/js/dist/node.js";

const say = ({ id }, type, fields) => console.log(JSON.stringify({ ...fields, id, type }));
const sayEvent = (task, { type, error, ...fields }) => say(task, type, { ...fields, text: error?.message });
const sayMessage = (task, { text, late }) => say(task, "message", { text, late });

const acts = {
  async subscribe(client, task, stop) {
    const { topic, pattern, folder, last, start, senders } = task;
    const subscriber = await client.subscribe(pattern ? { pattern } : topic, {
      start: last ? { last } : start,
      store: folder && fileStore(folder),
      onEvent: (event) => sayEvent(task, event),
      refillMs: 1000 * task.failoverS,
      senders,
      signal: stop,
    });
    while (!stop.aborted) {
      const message = await subscriber.receive(250);
      if (message) sayMessage(task, message);
    }
    await subscriber.ack();
  },

  async history(client, task, stop) {
    const page = await client.history(task.topic, { senders: task.senders, signal: stop });
    for (const message of page.messages) sayMessage(task, message);
    for (const event of page.refused ?? []) sayEvent(task, event);
    if (page.incomplete || page.unavailable.length) say(task, "incomplete", { reason: page.incomplete });
  },

  async work(client, task, stop) {
    const options = { group: "workers", onEvent: (event) => sayEvent(task, event), signal: stop };
    const worker = await client.work(task.topic, (job) => sayMessage(task, job), options);
    await Promise.race([worker.ended, once(stop, "abort")]);
  },

  async publish(client, task) {
    for (const text of task.texts) say(task, "receipt", { text, seq: (await client.publish(task.topic, text)).seq });
  },
};

async function run(task, stop) {
  const relays = connect(task.relays, task.token, { timeoutMs: 1000 * task.failoverS, connectMs: 60_000 });
  const key = new SigningKey(new Uint8Array(Buffer.from(task.seed, "hex")));
  const client = new Client(relays, { key, replicas: task.replicas, owners: task.owners });
  try {
    await acts[task.do](client, task, stop);
  } catch (error) {
    const type = error instanceof RemoteError ? "rejected" : error instanceof LuxRelayError ? "error" : "crash";
    if (error !== stop.reason) say(task, type, { text: error.message });
  } finally {
    await client.close({ flush: false });
    say(task, "ended");
  }
}

const stops = new Map();
for await (const line of createInterface(process.stdin)) {
  const task = JSON.parse(line);
  if (task.do === "tick") {
    for (let turn = 0; turn < task.turns; turn++) await setImmediate();
    allow(task.seconds);
    say(task, "tick", { now: now() / 1000 });
  } else if (task.do === "stop") stops.get(task.id).abort();
  else void run(task, stops.set(task.id, new AbortController()).get(task.id).signal);
}
process.exit();
