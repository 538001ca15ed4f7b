// What slow_worker.py does, with the TypeScript client.
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { connect } from "../../../clients/js/dist/index.js";
import { Client } from "../../../clients/js/dist/node.js";
import { settings, tell } from "./common.mjs";

const { relays, token, topic, group, slots, stop } = settings;
let [slowAt, slowJobs] = [0, 0];

async function handle(job) {
  const fields = { key: job.key, number: Number(job.text) };
  tell("started", { ...fields, attempt: job.attempt });
  if (job.attempt === 1 && fields.number % settings.failing_every === 0) {
    tell("failed", fields);
    throw new Error("its first attempt fails");
  }
  if (performance.now() >= slowAt && !existsSync(stop)) {
    slowAt = performance.now() + 1000 * settings.slow_every_s;
    await sleep(1000 * settings.slow_s[slowJobs++ % settings.slow_s.length]);
  }
  tell("finished", fields);
}

const client = new Client(connect(relays, token, { connectMs: 120_000 }));
const options = { group, ordered: "key", maxAttempts: 0, concurrency: slots, retryDelaysMs: [50] };
const worker = await client.work(topic, handle, options);
tell("opened");
process.once("SIGTERM", () => void worker.close().then(() => client.close()));
await worker.ended;
