// One address in front of A and B. They are not peers, so each is cut off from the other.
import assert from "node:assert/strict";
import { test } from "node:test";

import { readHistory } from "../dist/history.js";
import { connect } from "../dist/index.js";
import { Member } from "../dist/server/member.js";
import { openWebSocket } from "../dist/websocket-node.js";
import { a, b, eventually, keyNumber, openPublisher, put, signed, storedIn, topicOf } from "./support.js";

const entry = { trouble: "cut-off", reason: "it hears none of its peers", refused: false };
const IMPAIRED = { publish: entry, subscribe: entry, history: entry, groups: entry };

/** Gives requests and sockets to `targets` in turn, and has the relays describe a cluster of two. */
function balancer(targets, impaired) {
  const state = { targets, sockets: [], turn: 0 };
  const next = () => state.targets[state.turn++ % state.targets.length];
  const described = (value, relay) => {
    for (const limits of [value, value.limits]) if (limits?.replicaRelays) limits.replicaRelays.push("another");
    return relay === impaired ? { ...value, impaired: IMPAIRED } : value;
  };
  const balancedFetch = async (url, init) => {
    const relay = next();
    const headers = { ...init.headers, Authorization: `Bearer ${relay.token}` };
    const answer = await fetch(url.replace(a.url, relay.url), { ...init, headers });
    const changed = new Headers(answer.headers);
    const page = changed.get("luxrelay-page");
    changed.delete("content-length");
    if (page) changed.set("luxrelay-page", JSON.stringify(described(JSON.parse(page), relay)));
    const isJson = changed.get("content-type").includes("json");
    const body = isJson ? JSON.stringify(described(await answer.json(), relay)) : await answer.arrayBuffer();
    return new Response(body, { status: answer.status, headers: changed });
  };
  const webSocket = (_, offered) => {
    const relay = next();
    const protocols = [...offered.filter((each) => !each.includes(".token.")), `luxrelay.token.${relay.token}`];
    const real = openWebSocket(`ws${relay.url.slice(4)}/v1/stream`, protocols);
    const socket = { real, protocol: "", send: (data) => real.send(data), close: () => real.close() };
    real.binaryType = "arraybuffer";
    real.onopen = () => ((socket.protocol = real.protocol), socket.onopen());
    real.onerror = () => socket.onerror();
    real.onclose = (event) => socket.onclose(event);
    real.onmessage = ({ data }) =>
      socket.onmessage({ data: typeof data === "string" ? JSON.stringify(described(JSON.parse(data), relay)) : data });
    state.sockets.push(socket);
    return socket;
  };
  const options = { timeoutMs: 60_000, connectMs: 60_000, fetch: balancedFetch, webSocket };
  return Object.assign(state, { relay: connect(a.url, a.token, options) });
}

test("a member keeps an impaired relay until a further socket reaches a healthy one", async (t) => {
  const warned = t.mock.method(console, "warn", () => {});
  const address = balancer([a], a);
  const member = await Member.join(address.relay, topicOf(t), "g", {});
  t.after(() => member.close());
  await eventually(() => address.sockets.length >= 5);
  await put(a, signed(t, keyNumber(1), 1, "at the last relay"));
  await (await member.receive()).ack();
  assert.equal(address.sockets[0].real.readyState, address.sockets[0].real.OPEN);

  address.targets = [a, b];
  await put(b, signed(t, keyNumber(2), 1, "at the healthy relay"));
  assert.equal((await member.receive()).text, "at the healthy relay");
  assert.match(warned.mock.calls.map((each) => each.arguments).join(), /none of its peers; continuing at/);
});

test("a publisher continues after the highest head, however often the other relay answers", async (t) => {
  const key = keyNumber(3);
  await put(b, signed(t, key, 1, "first"), signed(t, key, 2, "second"));
  const address = balancer([a]);
  const { fetch: plain } = address.relay;
  let heads = 0;
  address.relay.fetch = (url, init) => {
    address.targets = /namespaces\/\w+$/.test(url) && ++heads === 5 ? [b] : [a];
    return plain(url, init);
  };
  const publisher = await openPublisher(t, { relay: address.relay, key });
  assert.equal((await publisher.publish("third")).seq, 3);
});

test("what an impaired relay has taken or shown is repeated at a healthy one", async (t) => {
  const address = balancer([a], a);
  const publisher = await openPublisher(t, { relay: address.relay });
  Object.assign(address, { targets: [a, a, b], turn: 0 });
  await publisher.publish("once");
  assert.deepEqual(await storedIn(b, publisher.lane), [[1, "once"]]);

  address.targets = [a, a, a, b];
  address.turn = 0;
  const page = await readHistory(address.relay, topicOf(t), {});
  assert.deepEqual([page.messages.length, page.incomplete], [1, undefined]);
});

test("a publisher that has met another with its key signs for the relay that its socket has reached", async (t) => {
  const key = keyNumber(4);
  const address = balancer([a, b]);
  const publisher = await openPublisher(t, { relay: address.relay, key });
  address.targets = [a];
  await publisher.publish("alone");
  assert.equal(address.sockets.length, 0);
  await put(a, signed(t, key, 2, "of the other"));
  await publisher.publish("met");

  address.targets = [a, b];
  const remainders = new Set();
  for (const payload of "1234") remainders.add((await publisher.publish(payload)).header.timestamp % 2);
  assert.deepEqual([remainders.size, (await storedIn(a, publisher.lane)).length], [1, 7]);
  await eventually(() => address.sockets.every(({ real }) => real.readyState === real.CLOSED));
});
