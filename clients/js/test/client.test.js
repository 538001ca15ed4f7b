// `Client`: many topics on one socket, consumer groups, and request and reply.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";

import { connect, memoryStore } from "../dist/index.js";
import { Client, RequestFailedError, RequestTimeoutError } from "../dist/node.js";
import { openWebSocket } from "../dist/websocket-node.js";
import { a, b, direct, eventually, inSequence, jwt, keyNumber, Network, numbered, put, signed } from "./support.js";
import { storedIn, take, topicOf } from "./support.js";

function clientOf(t, relay = direct(a), options = {}) {
  const warnings = [];
  const client = new Client(relay, { onWarning: (error) => warnings.push(error), ...options });
  t.after(() => client.close({ flush: false }).catch(() => {}));
  return Object.assign(client, { warnings });
}

/** Returns a client, its sockets and its POSTs. */
async function watched(t, token = a.token) {
  const sockets = [];
  const webSocket = (url, protocols) => sockets[sockets.push(openWebSocket(url, protocols)) - 1];
  const posts = [];
  const counting = (url, init) => (init.body && posts.push(url), fetch(url, init));
  const client = clientOf(
    t,
    connect(a.url, token, { webSocket, fetch: counting, timeoutMs: 60_000, connectMs: 60_000 }),
  );
  return { client, sockets, posts };
}

const roomsOf = (t, count) => Array.from({ length: count }, (_, index) => `${topicOf(t)}/${index}`);
const quiet = { onEvent() {} };

test("more rooms than a user may have sockets share one, also after it has broken", async (t) => {
  const { client, sockets } = await watched(t, jwt({ sub: t.name, topic_prefixes: [topicOf(t)] }));
  const [rooms, writer] = [roomsOf(t, 34), clientOf(t)];
  const subscribers = await Promise.all(rooms.map((room) => client.subscribe(room, quiet)));
  const firstOfEach = async () => (await Promise.all(subscribers.map((each) => take(each, 1)))).flat();

  await Promise.all(rooms.map((room) => writer.publish(room, room)));
  assert.deepEqual(await firstOfEach(), rooms);
  sockets[0].terminate();
  await Promise.all(rooms.map((room) => writer.publish(room, room)));
  assert.deepEqual(await firstOfEach(), rooms);
  await client.close();

  assert.equal(sockets.length, 2);
  await eventually(() => sockets[1].readyState === 3);
});

test("a client names its sender, counts outcomes over its topics, and flushes one of them", async (t) => {
  const [one, two] = roomsOf(t, 2);
  const [network, store] = [new Network(), { ...memoryStore(), names: undefined }];
  const first = clientOf(t, network.connect([a]), { store });
  await first.publish(one, "stored");
  await first.publish(two, "stored");
  network.down.add(a);
  await first.send(two, "left");
  assert.deepEqual(first.stats, { stored: 2, refused: 0, unknown: 0, pending: 1 });
  await assert.rejects(first.close({ flush: false }));

  const second = clientOf(t, direct(a), { store });
  await second.flush(two);

  const sender = await second.sender();
  const { messages } = await second.history(two, { senders: [sender] });
  assert.deepEqual(
    messages.map(({ text }) => text),
    ["stored", "left"],
  );
});

test("a room that is not read holds up no other, and loses nothing", async (t) => {
  const { client, sockets } = await watched(t);
  const [slow, lively] = roomsOf(t, 2);
  const lines = numbered(100).map((text) => text.padEnd(100_000));
  await Promise.all(lines.map((text) => client.publish(slow, text)));
  const [unread, read] = [await client.subscribe(slow), await client.subscribe(lively)];

  await client.publish(lively, "not held up");

  assert.deepEqual(await take(read, 1), ["not held up"]);
  assert.ok((await take(unread, 100)).every((text, index) => text === lines[index]));
  assert.equal(sockets.length, 1);
});

test("the socket takes a token for more rooms, and is replaced for another user", async (t) => {
  const [first, second, third] = roomsOf(t, 3);
  let claims = { sub: "ann", topics: [first] };
  const { client, sockets } = await watched(t, () => jwt(claims));
  const subscriber = await client.subscribe(first);

  claims = { sub: "ann", topics: [first, second] };
  await client.subscribe(second);
  await assert.rejects(client.subscribe(third), { status: 403 });
  assert.equal(sockets.length, 1);
  claims = { sub: "ben", topics: [first, second, third] };
  await client.subscribe(third);
  await client.publish(first, "still read");

  assert.deepEqual(await take(subscriber, 1), ["still read"]);
  assert.equal(sockets.length, 2);
});

test("small messages take the socket while a subscription keeps it open, and others take HTTP", async (t) => {
  const { client, sockets, posts } = await watched(t);
  const [rooms, large] = [roomsOf(t, 3), "large".padEnd(70_000)];
  const subscriber = await client.subscribe({ pattern: `${topicOf(t)}/*` });

  await Promise.all(rooms.map((room) => client.publish(room, room)));
  assert.deepEqual((await take(subscriber, 3)).sort(), rooms);
  assert.equal(posts.length, 0);
  await client.publish(rooms[0], large);
  await subscriber.close();
  await eventually(() => sockets[0].readyState === 3); // its stream may be fetching the large payload
  await client.publish(rooms[0], "without a socket");

  assert.deepEqual([posts.length, sockets.length, client.warnings], [2, 1, []]);
});

test("a message whose answer is lost with the socket is stored once", async (t) => {
  const { client, sockets } = await watched(t);
  const subscriber = await client.subscribe(topicOf(t), quiet);
  await client.publish(topicOf(t), "first");
  const [socket] = sockets;
  const { onmessage } = socket;
  socket.onmessage = (event) => (`${event.data}`.includes("receipts") ? socket.terminate() : onmessage(event));

  const { header } = await client.publish(topicOf(t), "second");

  assert.deepEqual(await storedIn(a, header.namespaceId), inSequence(["first", "second"]));
  assert.deepEqual(await take(subscriber, 2), ["first", "second"]);
  assert.match(client.warnings[0].message, /closed before its answer/);
});

test("a publish outlasts the socket's last subscription", async (t) => {
  const { client, sockets, posts } = await watched(t);
  const subscriber = await client.subscribe(topicOf(t));
  const [socket] = sockets;
  const send = socket.send.bind(socket);
  socket.send = (frame) => (send(frame), typeof frame === "string" || subscriber.close());

  await client.publish(topicOf(t), "answered");

  assert.deepEqual([posts, client.warnings], [[], []]);
  await eventually(() => socket.readyState === 3);
});

test("over the socket, receipts are verified and a refusal fails only the message", async (t) => {
  const { client, sockets, posts } = await watched(
    t,
    jwt({ sub: t.name, scope: "read", topic_prefixes: [topicOf(t)] }),
  );
  await client.subscribe(topicOf(t));
  await assert.rejects(client.publish(topicOf(t), "refused"), /was refused.*gateway.scope/);
  assert.deepEqual([posts.length, sockets.length, sockets[0].readyState], [0, 1, 1]);

  const writer = await watched(t);
  await writer.client.subscribe(topicOf(t));
  const headers = { Authorization: `Bearer ${a.token}` };
  const { replicaRelays } = await (await fetch(`${a.url}/v1/limits`, { headers })).json();
  const { storedBy } = await clientOf(t, writer.client.relay, { trustedRelays: replicaRelays }).publish(topicOf(t), "");
  assert.deepEqual([storedBy, writer.posts], [replicaRelays, []]);
});

test("a client has one key, keeps the order of a topic, and refuses calls once closed", async (t) => {
  const [client, [one, two]] = [clientOf(t), roomsOf(t, 2)];
  await Promise.all([...numbered(5).map((text) => client.send(one, text)), client.send(two, "x"), client.flush()]);
  const [first, second] = [await client.subscribe(one), await client.subscribe(two)];
  const { sender } = await first.receive();

  assert.deepEqual(await take(first, 4), numbered(5).slice(1));
  assert.equal((await second.receive()).sender, sender);
  await client.close();
  assert.equal(await first.receive(), undefined);
  await assert.rejects(client.publish(one, "late"), /closed/);
});

test("members share jobs, and a failed one comes again", async (t) => {
  const client = clientOf(t);
  const [first, second] = [
    await client.subscribe(topicOf(t), { group: "packers" }),
    await client.subscribe(topicOf(t), { group: "packers" }),
  ];
  const texts = ["small", "large".padEnd(300_000)];
  for (const text of texts) await client.publish(topicOf(t), text);

  const jobs = [await first.receive(), await second.receive()];
  assert.ok(jobs.every(({ text }, index) => text === texts[index]));
  await jobs[0].ack();
  await jobs[1].nak();
  await second.close();
  const again = await first.receive();
  assert.deepEqual([again.text.trim(), again.attempt], ["large", 2]);
  await again.ack();
  await first.close();

  await client.publish(topicOf(t), "new");
  assert.equal((await (await client.subscribe(topicOf(t), { group: "packers" })).receive()).text, "new");
});

test("a member that closes gives back unseen jobs without an attempt", async (t) => {
  const client = clientOf(t);
  for (const text of numbered(3)) await client.publish(topicOf(t), text);
  const first = await client.subscribe(topicOf(t), { group: "g", maxInFlight: 3 });
  await (await first.receive()).ack();
  await first.close();

  const second = await client.subscribe(topicOf(t), { group: "g", maxInFlight: 3 });
  const jobs = [await second.receive(), await second.receive()];
  assert.deepEqual(jobs.map(({ text, attempt }) => `${text}/${attempt}`).sort(), ["message 2/1", "message 3/1"]);
});

test("an acknowledgement during an outage is saved after it", async (t) => {
  const network = new Network();
  const client = clientOf(t, network.connect([a]));
  await client.publish(topicOf(t), "first");
  const member = await client.subscribe(topicOf(t), { group: "g", ...quiet });
  const job = await member.receive();
  network.stop(a);
  const saved = job.ack();
  network.down.clear();
  await saved;

  await client.publish(topicOf(t), "second");
  assert.equal((await member.receive()).text, "second");
});

test("a member that has lost its relay does not wait a timeout for it", async (t) => {
  const network = new Network();
  const client = clientOf(t, network.connect([a, b], { timeoutMs: 600_000 }));
  await put(b, signed(t, keyNumber(1), 1, "at b"));
  const member = await client.subscribe(topicOf(t), { group: "g", onEvent: () => undefined });
  network.stop(a);

  assert.equal((await member.receive(60_000))?.text, "at b");
});

test("a member moves, and returns to the first relay", async (t) => {
  const [network, events] = [new Network(), []];
  const client = clientOf(t, network.connect([a, b], { timeoutMs: 1500 }));
  await put(b, signed(t, keyNumber(1), 1, "at b"));
  const member = await client.subscribe(topicOf(t), { group: "g", onEvent: (event) => events.push(event.type) });
  network.stop(a);

  await (await member.receive()).ack();
  network.down.clear();
  await put(a, signed(t, keyNumber(2), 1, "at a"));

  assert.equal((await member.receive()).text, "at a");
  assert.deepEqual(events.slice(0, 2), ["disconnected", "reconnected"]);
});

test("requests get their own replies, failures and timeouts", async (t) => {
  const [server, caller] = [clientOf(t, direct(a), { key: keyNumber(7) }), clientOf(t)];
  const price = ({ text }) =>
    text === "plums" ? Promise.reject(new RequestFailedError("not for sale")) : `${text}: 1`;
  await server.serve(topicOf(t), price, { maxInFlight: 4 });
  const ask = (text, options) => caller.request(topicOf(t), text, { timeoutMs: 60_000, ...options });

  const replies = await Promise.all(numbered(5).map((text) => ask(text, { responders: [keyNumber(7).address] })));

  assert.deepEqual(
    replies.map(({ text }) => text),
    numbered(5).map((text) => `${text}: 1`),
  );
  await assert.rejects(ask("plums"), { code: "client.request_failed", reason: "not for sale" });
  await assert.rejects(ask("pears", { responders: [keyNumber(8).address], timeoutMs: 500 }), RequestTimeoutError);
});

test("in a group, a request whose handler throws is handled again", async (t) => {
  const [server, caller] = [clientOf(t), clientOf(t)];
  let calls = 0;
  const responder = await server.serve(topicOf(t), () => (calls++ ? "second try" : assert.fail("a bug")), {
    group: "g",
  });

  assert.equal((await caller.request(topicOf(t), "?", { timeoutMs: 60_000 })).text, "second try");
  await responder.close();
  assert.match(`${server.warnings}`, /a bug/);
});

test("Python and Node answer each other", async (t) => {
  const client = clientOf(t);
  const [forward, back] = roomsOf(t, 2);
  await client.serve(back, ({ text, attributes }) => ({ payload: `Node has ${text}`, attributes }));
  const program = `
import sys
from luxrelay import Client
url, token, forward, back = sys.argv[1:]
with Client(url, token) as client, client.respond(forward) as responder:
    reply = Client(url, token).request(back, "a question", 60, attributes={"by": "Python"})
    print(reply.text, "by", reply.attributes["by"], flush=True)
    responder.reply(asked := next(responder), f"Python has {asked.text}", attributes=asked.attributes)`;
  const python = process.env.PYTHON ?? "../../.venv/bin/python";
  const running = promisify(execFile)(python, ["-c", program, a.url, a.token, forward, back]);
  await Promise.race([running, new Promise((printed) => running.child.stdout.once("data", printed))]);

  const reply = await client.request(forward, "another", { timeoutMs: 60_000, attributes: { by: "Node" } });
  assert.deepEqual([reply.text, reply.attributes], ["Python has another", { by: "Node" }]);
  assert.equal((await running).stdout, "Node has a question by Python\n");
});
