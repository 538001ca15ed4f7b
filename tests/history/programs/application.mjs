// What application.py does, with the TypeScript client.
import assert from "node:assert";
import { createHmac, randomBytes } from "node:crypto";
import { existsSync, unlinkSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { connect } from "../../../clients/js/dist/index.js";
import { Client, RequestTimeoutError } from "../../../clients/js/dist/node.js";
import { described, settings, tell } from "./common.mjs";

const { name, role, topics, home, stop } = settings;

function token() {
  const claims = { ...settings.claims, exp: Math.round(Date.now() / 1000) + settings.token_s };
  const signed = [{ alg: "HS256" }, claims].map((x) => Buffer.from(JSON.stringify(x)).toString("base64url")).join(".");
  return `${signed}.${createHmac("sha256", settings.secret).update(signed).digest("base64url")}`;
}

const payloadOf = (use, number, bytes = 20) => Buffer.concat([Buffer.from(`${name}.${use}.${number} `), randomBytes(bytes)]);
const client = new Client(connect(settings.gateways, token));

async function publish(use, pauseMs) {
  for (let number = 1; !existsSync(stop); await sleep(pauseMs)) {
    const payload = payloadOf(use, number++);
    tell("sent", { use, ...described(payload) });
    await client.publish(topics[use], payload);
    tell("acknowledged", { use, ...described(payload) });
  }
}

async function ask() {
  for (let number = 1; !existsSync(stop); await sleep(1000)) {
    const payload = payloadOf("requests", number++);
    const fields = { use: "requests", ...described(payload) };
    tell("asked", fields);
    try {
      assert(payload.equals((await client.request(topics.requests, payload)).payload));
      tell("replied", fields);
    } catch (error) {
      if (!(error instanceof RequestTimeoutError)) throw error;
      tell("error", fields);
    }
  }
}

async function sendBacklogs() {
  for (let number = 1; !existsSync(stop); await sleep(200)) {
    if (!existsSync(`${home}/backlog`)) continue;
    unlinkSync(`${home}/backlog`);
    const backlog = Array.from({ length: settings.readings }, () => payloadOf("readings", number++, settings.reading_bytes));
    await Promise.all(backlog.map((payload) => client.send(topics.readings, payload)));
    await client.flush();
    for (const payload of backlog) tell("acknowledged", { use: "readings", ...described(payload) });
  }
}

async function read(subscriber, use) {
  for await (const { header, payload, late, index } of subscriber) {
    tell("delivered", { use, ...described(payload), lane: header.namespaceId, seq: header.seq, index, late, id: header.contentId });
  }
}

async function handle(job) {
  tell("started", { use: "jobs", ...described(job.payload), attempt: job.attempt });
  await sleep(1000 * settings.job_s);
  tell("finished", { use: "jobs", ...described(job.payload) });
  await job.ack();
}

async function work(member) {
  for await (const job of member) void handle(job);
}

void read(await client.subscribe(topics.followed), "readings");
const producers = [sendBacklogs()];
if (role === "user") {
  void read(await client.subscribe(topics.chat), "chat");
  producers.push(publish("chat", 500), publish("jobs", 800), ask());
} else {
  await client.serve(topics.requests, (request) => request.payload, { group: "echo" });
  void work(await client.subscribe(topics.jobs, { group: "workers", maxInFlight: settings.slots }));
}
tell("opened");
await Promise.all(producers);
tell("stopped");
