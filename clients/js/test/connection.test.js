// The connection reconnects, not each room, and few faults are final.
import assert from "node:assert/strict";
import { test } from "node:test";

import { ArgumentError, Client, connect, UnreachableError } from "../dist/index.js";
import { RelayState } from "../dist/relay-state.js";
import { openWebSocket } from "../dist/websocket-node.js";
import { a, b, eventually, jwt, keyNumber, Network, put, signed, take, topicOf, untilEvent } from "./support.js";

/** Returns a user's client, and the line to its relay. `answer` may replace the relay's answer to a request. */
async function lineOf(t, options = {}) {
  const line = { requests: 0, tokens: 0, sockets: [], answer: undefined };
  line.token = () => jwt({ sub: t.name, topic_prefixes: [topicOf(t)] });
  line.cut = () => line.sockets.splice(0).forEach((socket) => socket.terminate());
  line.relay = connect(a.url, () => (line.tokens++, line.token()), {
    timeoutMs: 60_000,
    connectMs: 60_000,
    fetch: async (url, init) => (line.requests++, (await line.answer?.(init)) ?? fetch(url, init)),
    webSocket: (url, protocols) => line.sockets[line.sockets.push(openWebSocket(url, protocols)) - 1],
    ...options,
  });
  line.client = new Client(line.relay, { onWarning() {} });
  t.after(() => line.client.close({ flush: false }).catch(() => {}));
  line.open = async (topic = topicOf(t)) => {
    const events = [];
    const subscriber = await line.client.subscribe(topic, { onEvent: (event) => events.push(event) });
    return Object.assign(subscriber, { eventsOf: (type) => events.filter((event) => event.type === type) });
  };
  // So that the connection has worked.
  if (!options.webSocket) await (await line.open()).close();
  return line;
}

const refused = () => Promise.reject(new TypeError("fetch failed"));
const allLive = async (rooms, count) => {
  for (const room of rooms) await untilEvent(room, "live", count);
};

test("forty rooms open, wait out an outage and get a new token with the requests of one", async (t) => {
  const line = await lineOf(t);
  line.requests = 0;
  const rooms = await Promise.all(Array.from({ length: 40 }, (_, index) => line.open(`${topicOf(t)}/${index}`)));
  await allLive(rooms, 1);
  // Other test files share the relay, so a request may have to be repeated. Unshared, there would be forty.
  assert.ok(line.requests <= 3, `${line.requests} requests`);

  const answers = [refused, refused, refused, () => Response.json({ code: "gateway.token" }, { status: 401 })];
  line.answer = () => answers.shift()?.();
  [line.requests, line.tokens] = [0, 0];
  line.cut();
  await allLive(rooms, 2);

  assert.ok(line.requests >= 5 && line.requests <= 7, `${line.requests} requests`);
  assert.deepEqual([line.tokens, line.sockets.length], [1, 1]);
});

for (const [name, token] of Object.entries({
  "a page": () => "<!doctype html><h1>Back in a moment</h1>",
  nothing: () => undefined,
  "a token that the relay refuses": () => "OK",
})) {
  test(`a token route that answers ${name} for a while ends nothing`, async (t) => {
    const line = await lineOf(t);
    const [room, good] = [await line.open(), line.token];
    await line.client.publish(topicOf(t), "before");
    await take(room, 1);
    const answers = [Response.json({ code: "gateway.token" }, { status: 401 })];
    [line.token, line.tokens, line.answer] = [token, 0, () => answers.shift()];
    line.cut();
    await eventually(() => line.tokens >= 1);
    const during = line.client.publish(topicOf(t), "during");
    await eventually(() => line.tokens >= 4);
    line.token = good;

    await during;
    assert.deepEqual(await take(room, 1), ["during"]);
  });
}

test("a captive portal ends nothing", async (t) => {
  const line = await lineOf(t);
  const room = await line.open();
  await line.client.publish(topicOf(t), "before");
  await take(room, 1);
  const answers = ["success", '{"login": true}', "<html>"].map((text) => new Response(text));
  line.answer = ({ body }) => (answers.length && body ? refused() : answers.shift());
  line.cut();
  await line.client.publish(topicOf(t), "through");
  assert.deepEqual(await take(room, 1), ["through"]);
});

test("a room that is opened during an outage waits and fills, unless the client closes", async (t) => {
  const line = await lineOf(t, { connectMs: 1 });
  await put(a, signed(t, keyNumber(1), 1, "hello"));
  [line.answer, line.requests] = [refused, 0];
  const other = new Client(line.relay);
  const [opening, abandoned] = [line.open(), other.subscribe(topicOf(t)).catch((error) => error)];
  await eventually(() => line.requests >= 3);
  await assert.rejects(line.client.history(topicOf(t)), UnreachableError);
  await other.close();
  assert.ok((await abandoned) instanceof ArgumentError);
  line.answer = undefined;

  assert.deepEqual(await take(await opening, 1), ["hello"]);
});

test("a proxy that passes requests but no WebSocket is an error", async (t) => {
  const webSocket = (url, protocols) => openWebSocket(`${url}/elsewhere`, protocols);
  const warn = t.mock.method(console, "warn", () => {});
  const line = await lineOf(t, { connectMs: 1, webSocket });
  await assert.rejects(line.open(), { name: "UnreachableError", message: /forward the Upgrade and Connection/ });
  assert.equal(warn.mock.callCount(), 0);
});

test("a proxy that stops passing WebSockets is named once, and the room waits", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const sockets = [];
  let path = "";
  const webSocket = (url, protocols) => sockets[sockets.push(openWebSocket(url + path, protocols)) - 1];
  const room = await (await lineOf(t, { webSocket })).open();
  path = "/elsewhere";
  sockets[0].terminate();
  await eventually(async () => (await room.receive(0), sockets.length > 5));
  path = "";
  await untilEvent(room, "reconnected");

  assert.doesNotMatch(room.eventsOf("disconnected")[0].error.message, /Upgrade/);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[1], /forward the Upgrade and Connection/);
});

for (const [name, answer] of Object.entries({
  "refuses connections": refused,
  "answers 502": () => new Response("Bad Gateway", { status: 502 }),
  "is silent": ({ signal }) => new Promise((_, reject) => (signal.onabort = reject)),
})) {
  test(`the first messages to a room are queued while the line ${name}`, async (t) => {
    // Only silence has to be waited out before `send` returns.
    const line = await lineOf(t, name === "is silent" ? { connectMs: 1, timeoutMs: 2000 } : { connectMs: 600_000 });
    const client = new Client(line.relay, { waitMs: 50, onWarning() {} });
    t.after(() => client.close({ flush: false }).catch(() => {}));
    line.answer = answer;
    await client.send(topicOf(t), "one");
    await assert.rejects(client.publish(topicOf(t), "two"), { code: "client.publish", message: /stay queued/ });
    line.answer = undefined;

    assert.deepEqual(await take(await line.open(), 2), ["one", "two"]);
  });
}

test("a logout during an outage fails the first message to a room, which is never sent", async (t) => {
  const line = await lineOf(t);
  const good = line.token;
  line.answer = refused;
  await line.client.send(topicOf(t), "of the last user");
  line.token = () => null;
  line.relay.logout();
  await assert.rejects(line.client.flush(), (error) => /logged out/.test(error.message) && error.payloads.length === 1);
  [line.answer, line.token] = [undefined, good];
  await line.client.publish(topicOf(t), "after a login");

  assert.deepEqual(await take(await line.open(), 1), ["after a login"]);
});

test("a client that has never reached a relay, or may not open offline, queues nothing", async (t) => {
  const never = new Client(connect(a.url, "", { connectMs: 1, fetch: refused }));
  await assert.rejects(never.send(topicOf(t), "lost"), UnreachableError);
  const line = await lineOf(t, { connectMs: 1 });
  line.answer = refused;
  await assert.rejects(new Client(line.relay, { offline: false }).send(topicOf(t), "lost"), UnreachableError);
});

test("however long a line was silent, an attempt to connect waits 15 s at most", async (t) => {
  const line = await lineOf(t, { timeoutMs: 10_000 });
  await eventually(() => line.sockets[0].readyState === 3); // or the mock would get the calls that clear its timers
  RelayState.of(line.relay, a.url).stalled(16);
  let attempt;
  line.answer = ({ signal }) => new Promise((_, reject) => ((attempt = signal).onabort = reject));
  t.mock.timers.enable({ apis: ["setTimeout"] });
  line.open().catch(() => {});
  while (!attempt) await new Promise(setImmediate);
  t.mock.timers.tick(15_000);
  assert.ok(attempt.aborted);
});

for (const [how, logOut] of Object.entries({
  "that the callback reports": (line) => assert.rejects(line.open("/other/1/room"), { status: 401 }),
  "by the application": (line) => line.relay.logout(),
})) {
  test(`a logout ${how} drops the token and the socket, and a login works again`, async (t) => {
    const line = await lineOf(t);
    const [room, good] = [await line.open(), line.token];
    line.token = () => null;
    await logOut(line);

    await assert.rejects(room.receive(), /logged out/);
    await eventually(() => line.sockets.every(({ readyState }) => readyState === 3));
    await assert.rejects(line.client.publish(topicOf(t), "as the last user"), /logged out/);
    line.token = good;
    await line.client.publish(topicOf(t), "after a login");
    assert.deepEqual(await take(await line.open(), 1), ["after a login"]);
  });
}

test("a token is renewed in place, past a callback that fails, repeats itself or gives a bad one", async (t) => {
  const token = (lifetimeS, claims) => jwt({ sub: t.name, topic_prefixes: [topicOf(t)], ...claims }, lifetimeS);
  // Only the relay's word on the time counts: it says that eight seconds are left.
  const first = token(3600);
  const answers = [() => first, () => assert.fail("away"), () => first, () => token(3600, { aud: "others" })];
  const next = () => (answers.shift() ?? (() => token(7200)))();
  const frames = [];
  const relay = connect(a.url, next, {
    timeoutMs: 60_000,
    webSocket(url, protocols) {
      const real = openWebSocket(url, ["luxrelay.v2", ...protocols.filter((each) => each !== "luxrelay.v2")]);
      const socket = { protocol: "luxrelay.v2", send: (frame) => real.send(frame), close: () => real.close() };
      real.binaryType = "arraybuffer";
      real.onopen = () => socket.onopen();
      real.onclose = (event) => socket.onclose(event);
      real.onmessage = ({ data }) => {
        const value = typeof data === "string" ? JSON.parse(data) : {};
        frames.push(value.type);
        if (value.type === "hello") data = JSON.stringify({ ...value, time: value.tokenExpiresAt - 8000 });
        socket.onmessage({ data });
      };
      return socket;
    },
  });
  const client = new Client(relay);
  t.after(() => client.close({ flush: false }));
  const room = await client.subscribe(topicOf(t));

  await eventually(() => frames.includes("result"));
  await client.publish(topicOf(t), "after");

  assert.deepEqual(await take(room, 1), ["after"]);
  assert.deepEqual(
    frames.filter((type) => ["hello", "error"].includes(type)),
    ["hello", "error"],
  );
  assert.notEqual(await relay.token.get(new AbortController().signal), first);
});

test("a relay that is too old is named by every call, and passed over for another", async (t) => {
  const network = new Network();
  network.onLimits = (limits, _, relay) => relay === a && (limits.version = "0.8.9");
  const clientOf = (relays) => {
    const client = new Client(network.connect(relays), { onWarning() {} });
    t.after(() => client.close());
    return client;
  };
  const [old, mixed, topic] = [clientOf([a]), clientOf([a, b]), topicOf(t)];
  const message = `${a.url} runs LuxRelay 0.8.9; this client needs 0.9.0 or later, so upgrade the relay`;

  for (const call of [() => old.publish(topic, "x"), () => old.subscribe(topic), () => old.history(topic)]) {
    await assert.rejects(call, { code: "client.refused", message });
  }
  await mixed.publish(topic, "at the newer one");
  assert.deepEqual(await take(await mixed.subscribe(topic), 1), ["at the newer one"]);
  for (const version of ["0.9.0", "0.10.0", "1.0.0", undefined]) {
    network.onLimits = (limits) => (limits.version = version);
    await clientOf([a]).history(topic);
  }
});
