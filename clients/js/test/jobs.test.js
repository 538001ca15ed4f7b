// The jobs of a group: timeouts, progress, rejection and reconnects.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { logEvent } from "../dist/events.js";
import { Client } from "../dist/node.js";
import {
  a,
  b,
  direct,
  eventually,
  frameOf,
  keyNumber,
  Network,
  numbered,
  put,
  signed,
  signedPack,
  topicOf,
} from "./support.js";

/** Publishes jobs, and joins their group through a network that the test controls. */
async function joined(t, count, options = {}, network = new Network()) {
  const [client, events] = [new Client(network.connect([a])), []];
  t.after(() => client.close({ flush: false }));
  for (const text of numbered(count)) await client.publish(topicOf(t), text);
  const member = await client.subscribe(topicOf(t), { group: "g", onEvent: (event) => events.push(event), ...options });
  const sent = (field) => network.sockets.flatMap((socket) => socket.sent).filter((frame) => field in frame);
  const reconnect = async (meanwhile = () => {}) => {
    network.stop(a);
    await eventually(() => events.some(({ type }) => type === "disconnected"));
    await meanwhile();
    network.down.clear();
    await eventually(() => events.some(({ type }) => type === "reconnected"));
  };
  return { client, member, events, sent, reconnect, network };
}

async function received(subscriber, count) {
  const messages = [];
  while (messages.length < count) messages.push(await subscriber.receive());
  return messages;
}

const shown = ({ text, attempt }) => `${text}/${attempt}`;
const deadLetter = async (t, client) => (await (await client.subscribe(`${topicOf(t)}/dead-letters`)).receive()).text;

test("only the job without progress times out, and its late failure is ignored", async (t) => {
  const { member, sent } = await joined(t, 2, { maxInFlight: 2, ackWaitMs: 3000 });
  const [busy, stuck] = [await member.receive(), await member.receive()];
  const progress = setInterval(() => busy.inProgress(), 100);
  t.after(() => clearInterval(progress));

  const again = await member.receive();
  await stuck.reject();
  await again.ack();

  assert.equal(shown(again), `${stuck.text}/2`);
  assert.deepEqual(sent("reject"), []);
  assert.equal(await member.receive(300), undefined);
});

test("the retries of records run from their dead letters, and write nothing to the topic", async (t) => {
  const { client, member } = await joined(t, 0, { maxInFlight: 3 });
  await put(a, signedPack(t, keyNumber(7), 1, numbered(3)));
  const jobs = await received(member, 3);
  await Promise.all([jobs[0].reject(), jobs[1].ack(), jobs[2].reject()]);
  const deadLetters = `${topicOf(t)}/dead-letters`;
  const letters = await received(await client.subscribe(deadLetters), 2);

  const letterIds = letters.map(({ header }) => header.contentId);
  const answer = await fetch(`${a.url}/v1/groups/retry`, {
    method: "POST",
    headers: { Authorization: `Bearer ${a.token}`, "Content-Type": "application/json" },
    body: JSON.stringify({ topic: topicOf(t), group: "g", deadLetters, letterIds }),
  });
  assert.deepEqual((await answer.json()).refused, []);
  const again = await received(member, 2);
  await Promise.all(again.map((job) => job.ack()));

  assert.deepEqual(again.map(shown), ["message 1/2", "message 3/2"]);
  assert.deepEqual(again[1].header, jobs[2].header);
});

test("a group runs one job for an id, and a delayed job no earlier than it is due", async (t) => {
  const { client, member } = await joined(t, 0);
  for (const text of ["first", "copy"]) await client.publish(topicOf(t), text, { id: "17" });
  await client.publish(topicOf(t), "delayed", { delayMs: 1000 });

  const first = await member.receive();
  await first.ack();
  const delayed = await member.receive();

  assert.deepEqual([first.text, first.id, delayed.text], ["first", "17", "delayed"]);
  assert.ok(Date.now() >= delayed.header.timestamp + 1000);
});

test("a job that waits behind a slow one goes to another member without an attempt", async (t) => {
  const { client, member } = await joined(t, 2, { maxInFlight: 2, ackWaitMs: 600_000 });
  await member.receive();
  const other = await client.subscribe(topicOf(t), { group: "g" });

  assert.equal(shown(await other.receive()), "message 2/1");
  await member.close();
  await (
    await client.subscribe(topicOf(t), { group: "g" })
  )
    .receive()
    .then((job) => assert.equal(shown(job), "message 1/1"));
});

test("a member outlasts a forged delivery from its only relay", async (t) => {
  const network = new Network();
  network.onFrame = (frame) => {
    if (typeof frame === "string") return [frame];
    network.onFrame = (next) => [next];
    new Uint8Array(frame)[frame.byteLength - 1] ^= 1;
    return [frame];
  };
  const { member, events } = await joined(t, 1, {}, network);

  assert.equal((await member.receive()).text, "message 1");
  assert.deepEqual(
    events.map(({ type }) => type),
    ["rejected", "reconnected"],
  );
});

for (const [lie, answer] of [
  ["withholds", () => Response.json({ code: "gateway.absent" }, { status: 404 })],
  ["alters", () => new Response("another")],
]) {
  test(`a member leaves a relay that ${lie} a payload which has to be fetched`, async (t) => {
    const [network, events, job] = [new Network(), [], signed(t, keyNumber(1), 1, "genuine")];
    await Promise.all([put(a, job), put(b, job)]);
    const bare = frameOf({ ...job, payload: Buffer.alloc(0) }, 0);
    network.onFrame = (frame, relay) => [typeof frame === "string" || relay === b ? frame : bare];
    network.onRequest = (url, relay) => (relay === a && url.includes("/blobs/") ? answer() : undefined);
    const client = new Client(network.connect([a, b]));
    t.after(() => client.close({ flush: false }));
    const member = await client.subscribe(topicOf(t), { group: "g", onEvent: (event) => events.push(event) });

    assert.equal((await member.receive(60_000)).text, "genuine");
    assert.deepEqual(
      events.map(({ type, relay }) => `${type} ${relay}`),
      [`rejected ${a.url}`, `reconnected ${b.url}`],
    );
  });
}

test("a member is not drawn to a relay whose heads have no message behind them", async (t) => {
  const network = new Network();
  await put(b, signed(t, keyNumber(1), 1, "claimed"));
  let proofs = 0;
  const refusal = () => (proofs++, Response.json({ code: "gateway.absent" }, { status: 404 }));
  network.onRequest = (url) => (url.includes("/messages?") ? refusal() : undefined);
  const client = new Client(network.connect([a, b], { timeoutMs: 1500 }));
  t.after(() => client.close({ flush: false }));
  const member = await client.subscribe(topicOf(t), { group: "g" });

  await eventually(() => proofs);
  assert.equal(await member.receive(1000), undefined);
});

test("a member leaves a relay that is behind, although its witness has failed once", async (t) => {
  const network = new Network();
  let proofs = 0;
  const failure = () => Response.json({ code: "gateway.absent" }, { status: 404 });
  network.onRequest = (url) => (url.includes("/messages?") && !proofs++ ? failure() : undefined);
  const client = new Client(network.connect([a, b], { timeoutMs: 1500 }));
  t.after(() => client.close({ flush: false }));
  const member = await client.subscribe(topicOf(t), { group: "g", onEvent: () => {} });
  await put(b, signed(t, keyNumber(1), 1, "elsewhere"));

  assert.equal((await member.receive(60_000))?.text, "elsewhere");
});

test("a member that polls slowly gets its job", async (t) => {
  const { member } = await joined(t, 1);
  let job;
  for (let polls = 0; polls < 60 && !(job = await member.receive(0)); polls++) await sleep(700);

  assert.equal(shown(job), "message 1/1");
});

test("a job stays with its member over a reconnect", async (t) => {
  const { client, member, sent, reconnect } = await joined(t, 1);
  const held = await member.receive();
  await reconnect();
  const [first, last] = sent("member");
  const other = await client.subscribe(topicOf(t), { group: "g" });

  assert.equal(last.member, first.member);
  assert.equal(await other.receive(500), undefined);
  await held.nak();
  assert.equal((await other.receive()).text, "message 1");
});

test("what a member settles while its line is silent counts, and what never came has no attempt", async (t) => {
  const { client, member, reconnect, network } = await joined(t, 3, { maxInFlight: 4 });
  const jobs = [await member.receive(), await member.receive(), await member.receive()];
  network.silent.add(a);
  for (const socket of network.sockets) socket.send = () => {};
  const sender = new Client(direct(a));
  await sender.publish(topicOf(t), "never came");
  t.after(() => sender.close());
  const other = await sender.subscribe(topicOf(t), { group: "g" });
  const settled = Promise.all([jobs[0].ack(), jobs[1].ack(), jobs[2].reject("no such order")]);
  const taken = other.receive();

  await reconnect(() => network.silent.clear());
  await settled;

  assert.equal(shown(await taken), "never came/1");
  assert.match(await deadLetter(t, client), /"attempts": 1.*no such order/);
  assert.equal(await other.receive(300), undefined);
});

test("a nak that is lost with its connection is repeated, so the job's next run is no first attempt", async (t) => {
  const { member, reconnect, network } = await joined(t, 1);
  const job = await member.receive();
  for (const socket of network.sockets) socket.send = () => {};
  await job.nak();

  await reconnect(() => {});

  assert.equal(shown(await member.receive()), "message 1/2");
});

test("a job that is rejected during an outage becomes a dead letter with its error", async (t) => {
  const { client, member, reconnect } = await joined(t, 1);
  const job = await member.receive();
  await assert.rejects(job.nak(Infinity), { code: "client.argument" });

  await reconnect(() => job.reject(new Error(`no such\norder \ud800${"📦".repeat(300)}`)));

  assert.match(await deadLetter(t, client), /no such order/);
});

test("a blocked message is an event", async (t) => {
  const network = new Network();
  const blocked = { type: "blocked", seq: 3, contentId: "cd".repeat(32), reason: "payload", detail: "it is missing" };
  const notice = JSON.stringify({ ...blocked, namespaceId: "ab".repeat(20) });
  network.onFrame = (frame) => (`${frame}`.includes('"joined"') ? [frame, notice] : [frame]);
  const { events } = await joined(t, 0, {}, network);

  await eventually(() => events.length);
  assert.deepEqual(events, [{ ...blocked, lane: "ab".repeat(20) }]);
});

test("a gap is confirmed, and the count begins again with each connection", async (t) => {
  const network = new Network();
  const gap = JSON.stringify({ type: "gap", namespaceId: "ab".repeat(20), first: 1, last: 2, reason: "expired" });
  network.onFrame = (frame) => (`${frame}`.includes('"joined"') ? [frame, gap] : [frame]);
  const { reconnect } = await joined(t, 0, {}, network);
  const counts = () => [...new Set(network.sockets.at(-1).sent.flatMap(({ gaps }) => gaps ?? []))].join();

  await eventually(() => counts() === "0,1");
  await reconnect(() => undefined);
  await eventually(() => counts() === "0,1");
});

test("a slow responder of a group keeps its request", async (t) => {
  const client = new Client(direct(a));
  t.after(() => client.close({ flush: false }));
  await (await client.subscribe(topicOf(t), { group: "g", ackWaitMs: 3000 })).close();
  let calls = 0;
  await client.serve(topicOf(t), () => sleep(4000, `call ${++calls}`), { group: "g", concurrency: 2 });

  assert.equal((await client.request(topicOf(t), "?", { timeoutMs: 60_000 })).text, "call 1");
  assert.equal(calls, 1);
});

test("jobs that were given back come again oldest first", async (t) => {
  const { client, member, sent } = await joined(t, 4, { maxInFlight: 4, ackWaitMs: 600_000 });
  await member.receive();
  await eventually(() => sent("release").length);
  const [second, third] = [await member.receive(), await member.receive()];
  await member.close();
  const other = await client.subscribe(topicOf(t), { group: "g", maxInFlight: 4 });
  const again = [];
  while (again.length < 4) again.push((await other.receive()).text);

  assert.deepEqual([second.text, third.text], numbered(3).slice(1));
  assert.deepEqual(again, numbered(4));
});

test("an outage is logged without a stack or the text of its cause", (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const error = new Error("the token callback failed", { cause: new TypeError("a secret") });
  logEvent({ type: "disconnected", error });

  assert.equal(warn.mock.calls[0].arguments[1].error, "the token callback failed (TypeError)");
});

test("a handler that hangs fails at its time limit, and the worker goes on", async (t) => {
  const [warnings, signals, done] = [[], [], []];
  const client = new Client(new Network().connect([a]), { onWarning: (error) => warnings.push(error.name) });
  t.after(() => client.close({ flush: false }));
  for (const text of ["hangs", "good"]) await client.publish(topicOf(t), text);
  const handler = ({ text }, signal) => (text === "good" ? done.push(text) : new Promise(() => signals.push(signal)));
  const options = { group: "g", timeoutMs: 200, retryDelaysMs: [0], maxAttempts: 2 };

  const worker = await client.work(topicOf(t), handler, options);

  assert.match(await deadLetter(t, client), /"attempts": 2.*the handler ran longer than 0.2 s.*\nhangs$/);
  await eventually(() => done.length);
  await worker.close();
  assert.deepEqual([done, signals.map((each) => each.aborted)], [["good"], [true, true]]);
  assert.deepEqual(warnings, ["TimeoutError", "TimeoutError"]);
  await assert.rejects(client.work(topicOf(t), handler, { group: "g", timeoutMs: 0 }), /timeoutMs/);
});

test("a slip in a handler finishes no job: a generator, or blocking past the time limit", async (t) => {
  const [client, attempts] = [new Client(direct(a), { onWarning: () => {} }), []];
  t.after(() => client.close({ flush: false }));
  await client.publish(topicOf(t), "job");
  const generator = async function* () {};
  await assert.rejects(client.work(topicOf(t), generator, { group: "g" }), /generator/);
  const handler = ({ attempt }) => {
    attempts.push(attempt);
    if (attempt === 1) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 250);
    return attempt === 2 ? generator() : undefined;
  };
  await client.work(topicOf(t), handler, { group: "g", timeoutMs: 200, retryDelaysMs: [0] });

  await eventually(() => attempts.includes(3));
});

test("a member that changes a setting of its group says so", async (t) => {
  const { client } = await joined(t, 0, { ackWaitMs: 5000 });
  const warn = t.mock.method(console, "warn", () => {});
  await client.subscribe(topicOf(t), { group: "g", ackWaitMs: 5000, maxAttempts: 2 });

  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[0], /maxAttempts of the group g from 5 to 2/);
});

test("a worker keeps a job for longer than the group's timeout, under the name of its process", async (t) => {
  const [network, attempts] = [new Network(), []];
  const client = new Client(network.connect([a]));
  t.after(() => client.close({ flush: false }));
  await client.publish(topicOf(t), "long");
  const handler = ({ attempt }) => sleep(3000).then(() => attempts.push(attempt));

  const worker = await client.work(topicOf(t), handler, { group: "g", ackWaitMs: 2000, concurrency: 2 });
  await eventually(() => attempts.length);
  await worker.close();

  const { member } = network.sockets.flatMap((socket) => socket.sent).find((frame) => frame.member);
  assert.deepEqual(attempts, [1]);
  assert.ok(member.includes(`.${process.pid}.`), member);
});

test("the calls have the names of Python's: subscribe with a group, work and serve with concurrency", async (t) => {
  const client = new Client(direct(a));
  t.after(() => client.close({ flush: false }));
  const [jobs, questions] = [topicOf(t), `${topicOf(t)}/ask`];
  for (const text of numbered(2)) await client.publish(jobs, text);
  let running = 0;
  const together = async (count) => (running++, await eventually(() => running >= count), "both");

  const job = await (await client.subscribe(jobs, { group: "g" })).receive();
  await client.work(jobs, () => together(2), { group: "h", concurrency: 2 });
  await eventually(() => running === 2);
  await client.serve(questions, () => together(4), { concurrency: 2 });
  const replies = await Promise.all([1, 2].map(() => client.request(questions, "?", { timeoutMs: 60_000 })));

  assert.equal(shown(job), "message 1/1");
  assert.equal(replies.map(({ text }) => text).join(), "both,both");
  await assert.rejects(client.subscribe({ pattern: "/test/**" }, { group: "g" }), /not a pattern/);
});

test("a worker that closes without its relay waits one timeout for an acknowledgement", async (t) => {
  t.mock.method(console, "warn", () => {});
  const network = new Network();
  const client = new Client(network.connect([a], { timeoutMs: 3000 }));
  t.after(() => client.close({ flush: false }));
  await client.publish(topicOf(t), "job");
  let finish;
  const worker = await client.work(topicOf(t), () => new Promise((resolve) => (finish = resolve)), { group: "g" });
  await eventually(() => finish);

  network.stop(a);
  finish();
  const patience = sleep(45_000, "it still waits", { signal: t.signal }).catch(() => undefined);
  assert.equal(await Promise.race([worker.close(), patience]), undefined);
});

for (const [what, generation, expected, warning] of [
  ["goes back in a group that the relay has lost", 0, "waiting", /no longer has the group g/],
  ["stays at the end of a group that was deleted", 2, "new", /^$/],
]) {
  test(`a restarted worker ${what}`, async (t) => {
    const [network, warn] = [new Network(), t.mock.method(console, "warn", () => {})];
    const client = new Client(network.connect([a]));
    t.after(() => client.close({ flush: false }));
    const join = (changes) => {
      const isJoined = (frame) => typeof frame === "string" && frame.includes('"joined"');
      network.onFrame = (frame) => [isJoined(frame) ? JSON.stringify({ ...JSON.parse(frame), ...changes }) : frame];
      return client.subscribe(topicOf(t), { group: "g", start: "latest" });
    };
    await client.publish(topicOf(t), "waiting");
    // The first run saves an older group than the one at the relay, which has skipped the job.
    await (await join({ createdAt: 1 })).close();

    const member = await join({ generation });
    await client.publish(topicOf(t), "new");

    assert.equal((await member.receive()).text, expected);
    assert.match(warn.mock.calls.map((call) => call.arguments[0]).join(), warning);
  });
}

/** Sends packed jobs, and returns a client whose reports the test can see. */
async function withPackedJobs(t, count, network = new Network()) {
  const client = new Client(network.connect([a]), { pack: true });
  t.after(() => client.close({ flush: false }));
  await Promise.all([...numbered(count).map((text) => client.send(topicOf(t), text)), client.flush(topicOf(t))]);
  const sent = (field) => network.sockets.flatMap((socket) => socket.sent).filter((frame) => field in frame);
  return { client, sent };
}

async function assertNoJobIsLeft(t, client) {
  await client.publish(topicOf(t), "last");
  assert.equal((await (await client.subscribe(topicOf(t), { group: "g" })).receive()).text, "last");
}

test("a fast worker acknowledges many jobs at once", async (t) => {
  const [network, done] = [new Network(), []];
  const { client, sent } = await withPackedJobs(t, 3000, network);
  // So that no pause of this machine counts as a slow job.
  const now = performance.now();
  const { mock } = t.mock.method(performance, "now", () => now);

  const worker = await client.work(topicOf(t), ({ text }) => done.push(text), { group: "g" });
  await eventually(() => done.length >= 3000);
  mock.restore();
  await worker.close();

  assert.deepEqual(done, numbered(3000));
  assert.ok(sent("id").length < 300, `${sent("id").length} reports`);
  assert.deepEqual([sent("ackRecords").length > 0, sent("ack").length > 0], [true, false]);
  assert.ok(sent("window").every(({ window }) => window <= 512));
  await assertNoJobIsLeft(t, client);
});

test("a slow worker takes one job at a time, and the next only when the last is saved", async (t) => {
  const { client, sent } = await withPackedJobs(t, 4);
  let done = 0;

  const worker = await client.work(topicOf(t), () => sleep(60).then(() => done++), { group: "g" });
  await eventually(() => done === 4);
  await worker.close();

  assert.equal(Math.max(...sent("window").map(({ window }) => window)), 1);
  assert.deepEqual(
    sent("ackRecords").map(({ sync }) => sync),
    [true, true, true, true],
  );
});

test("a fast worker whose job hangs gives the others back, without an attempt", async (t) => {
  const { client } = await withPackedJobs(t, 300);
  const { promise: stuck, resolve: release } = Promise.withResolvers();
  let hangs = false;
  const handler = ({ text }) => (hangs = text === "message 200") && stuck;
  const worker = await client.work(topicOf(t), handler, { group: "g" });
  await eventually(() => hangs);

  const rest = [];
  const other = await client.work(topicOf(t), (job) => rest.push(shown(job)), { group: "g" });
  await eventually(() => rest.length >= 100);
  release();
  await Promise.all([worker.close(), other.close()]);

  assert.deepEqual(
    rest.sort(),
    numbered(300)
      .slice(200)
      .map((text) => `${text}/1`),
  );
  await assertNoJobIsLeft(t, client);
});

test("acknowledgements that a fast worker has not waited for are repeated after a reconnect", async (t) => {
  const [network, done] = [new Network(), []];
  const { client } = await withPackedJobs(t, 300, network);
  const handler = (job) => {
    if (done.push(shown(job)) !== 200) return;
    network.sockets.at(-1).send = () => {};
    setImmediate(() => (network.stop(a), network.down.clear()));
  };

  const worker = await client.work(topicOf(t), handler, { group: "g", onEvent: () => {} });
  await eventually(() => done.some((each) => each.startsWith("message 300/")) && network.sockets.length > 1);
  await worker.close();

  assert.deepEqual(
    done,
    numbered(300).map((text) => `${text}/1`),
  );
  await assertNoJobIsLeft(t, client);
});

test("with order by key, keys run side by side, each in order, and a dead letter parks only its key", async (t) => {
  const client = new Client(direct(a), { pack: true, onWarning: () => {} });
  t.after(() => client.close({ flush: false }));
  const keys = ["bad", "flaky", "x", "y"];
  for (let step = 0; step < 20; step++) for (const key of keys) await client.send(topicOf(t), `${step}`, { key });
  await client.flush();
  const done = Object.fromEntries(keys.map((key) => [key, []]));
  const running = new Set();
  const overlaps = [];
  let mostRunning = 0;
  const handler = async ({ key, text, attempt }) => {
    if (running.has(key)) overlaps.push(key);
    mostRunning = Math.max(mostRunning, running.add(key).size);
    await eventually(() => mostRunning > 1);
    running.delete(key);
    if (text === "3" && (key === "bad" || (key === "flaky" && attempt === 1))) throw new Error("failed");
    done[key].push(Number(text));
  };

  const options = { group: "g", ordered: "key", concurrency: 8, maxAttempts: 2, retryDelaysMs: [50] };
  const worker = await client.work(topicOf(t), handler, options);
  await deadLetter(t, client);
  await client.publish(topicOf(t), "20", { key: "x" });
  await eventually(() => done.x.length === 21 && done.y.length === 20 && done.flaky.length === 20);
  await worker.close();

  const upTo = (count) => [...Array(count).keys()];
  assert.deepEqual([done, overlaps], [{ bad: upTo(3), flaky: upTo(20), x: upTo(21), y: upTo(20) }, []]);
});

test("a new group can start at a time", async (t) => {
  const now = Date.now();
  const at = (seq, agoMs) => signed(t, keyNumber(1), seq, `${agoMs} ms ago`, { timestamp: now - agoMs });
  await put(a, at(1, 3000), at(2, 2000), at(3, 1000));

  const { client, member } = await joined(t, 0, { start: new Date(now - 2000) });

  assert.equal((await member.receive()).text, "2000 ms ago");
  await assert.rejects(client.subscribe(topicOf(t), { group: "h", start: new Date(NaN) }), { code: "client.argument" });
});
