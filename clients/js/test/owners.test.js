// A reader that names a topic's owner. The relays have no policy, so they store what anybody sends.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";

import { wrap } from "../dist/blob/envelope.js";
import { ArgumentError, connect, PolicyError } from "../dist/index.js";
import { Failover } from "../dist/failover.js";
import { topicNamespace } from "../dist/namespace.js";
import { Client } from "../dist/node.js";
import { OwnerCheck } from "../dist/owners/check.js";
import { a, direct, eventually, frameOf, keyNumber, openSubscriber, put, signed, take, topicOf } from "./support.js";

const [owner, alice, bob] = [keyNumber(1), keyNumber(2), keyNumber(3)];
const ownersOf = (t) => ({ [topicOf(t)]: owner.address });
const hex = (value, bytes) => value.toString(16).padStart(2 * bytes, "0");
const sized = (digits, bytes) => hex(digits.length / 2, bytes) + digits;
const text = (value) => Buffer.from(value).toString("hex");

/** Returns the owner's signed allowlist in hex; a writer is a key, or an identity in hex. */
function version(t, network, number, ...writers) {
  const identity = (key) => (key.address ? `01${sized(key.address, 2)}` : key);
  const list = hex(writers.length, 2) + writers.map(identity).sort().join("");
  const policy = `${hex(number, 2)}${identity(owner)}01${sized(list, 4)}${"00".repeat(22)}`;
  const scope = text("lux.policy.v1") + sized(text(network), 1) + topicNamespace(topicOf(t));
  const body = scope + sized(policy, 4) + hex(0, 16) + sized(text(owner.publicField), 2);
  return body + sized(text(owner.sign(createHash("sha3-256").update(body, "hex").digest())), 2);
}

/** Returns the owner's retirement of the key of one message, and the only node of its list, in hex. */
function retirement(t, key, { header }) {
  const hash = (digits) => createHash("sha3-256").update(digits, "hex").digest();
  const node = `${text("lux.ids.v1")}000001${hex(header.seq, 8)}${header.contentId}`;
  const scope = text("lux.retire.v1") + sized(text("test"), 1) + topicNamespace(topicOf(t)) + hex(0, 32);
  const body =
    scope + key.address + hex(header.seq, 8) + hex(1, 8) + text(hash(node)) + sized(text(owner.publicField), 2);
  return [body + sized(text(owner.sign(hash(body))), 2), node];
}

/** Returns a connection to a relay that answers for the owner's documents with `served.answer()`. */
async function serving(t, timeoutMs = 60_000) {
  const headers = { Authorization: `Bearer ${a.token}` };
  const { network } = await (await fetch(`${a.url}/v1/limits`, { headers })).json();
  const served = {
    asked: 0,
    set(...given) {
      served.answer = () => Response.json({ documents: [version(t, network, ...given)], nextCursor: "" });
    },
  };
  const intercept = async (url, ...rest) => {
    if (String(url).includes("/v1/table")) return served.table(new URL(url).searchParams);
    return String(url).includes("/policy/documents") ? (served.asked++, served.answer()) : fetch(url, ...rest);
  };
  return [connect(a.url, a.token, { timeoutMs, connectMs: 60_000, fetch: intercept }), served];
}

/** Returns readers of two mock relays in virtual time. Only `far` has a policy, and both have a message of alice. */
function apart(t) {
  let now = 0;
  t.mock.timers.enable({ apis: ["setTimeout"] });
  t.mock.method(performance, "now", () => now);
  t.mock.method(console, "warn", () => undefined);
  const [far, stop, message] = [{ state: "up", more: [] }, new AbortController(), signed(t, alice, 1, "pay 10")];
  t.after(() => stop.abort());
  const answer = async (url, { signal }) => {
    const isFar = String(url).includes("127.0.0.1:2/");
    if (isFar && far.state === "dead") throw new TypeError("fetch failed");
    while (isFar && far.state === "silent" && !signal.aborted) await new Promise((wake) => setTimeout(wake, 500));
    signal.throwIfAborted();
    if (String(url).includes("/v1/history")) {
      return new Response(frameOf(message), { headers: { "luxrelay-page": "{}" } });
    }
    const isNode = String(url).includes("cursor=ffff");
    const documents = isNode ? [(isFar && far.node) || "00"] : isFar ? [version(t, "test", 1, alice), ...far.more] : [];
    return Response.json({
      documents,
      nextCursor: "",
      network: "test",
      bodyBytesMax: 9999,
      positionsMax: 9,
      publishItemsMax: 9,
    });
  };
  const relay = connect(["127.0.0.1:1", "127.0.0.1:2"], "", { fetch: answer, webSocket: () => assert.fail() });
  const relays = Object.assign(new Failover(relay, topicOf(t), stop.signal), { opened: true });
  return {
    far,
    relay,
    record: (key) => ({ ...signed(t, key, 1, ""), topic: { name: topicOf(t), namespace: message.namespace } }),
    check: (owners = ownersOf(t), store) => new OwnerCheck(relay, relays, owners, store),
    /** Returns the seconds until a promise has settled. */
    async seconds(promise) {
      const [began, state] = [now, {}];
      const done = promise.finally(() => (state.isDone = true));
      done.catch(() => undefined);
      while ((await new Promise(setImmediate), !state.isDone)) {
        assert.ok(now - began < 600_000);
        now += 50;
        t.mock.timers.tick(50);
      }
      await done;
      return (now - began) / 1000;
    },
  };
}

test("virtual: a retired key's message waits for the owner's list, and counts only if it is there", async (t) => {
  const { far, record, check, seconds } = apart(t);
  const [owners, listed] = [check(), record(bob)];
  const [document, node] = retirement(t, bob, listed);
  const forged = { ...listed, ...signed(t, bob, 1, "another content"), topic: listed.topic };
  far.more = [document];
  setTimeout(() => (far.node = node), 5000);
  assert.ok((await seconds(owners.settle(listed, 0))) >= 5);
  assert.equal(owners.refusal(listed), undefined);
  await seconds(owners.settle(forged, 0));
  assert.equal(owners.refusal(forged).type, "refused");
});

for (const state of ["dead", "silent"]) {
  test(`virtual: a refusal waits for a ${state} relay`, async (t) => {
    const { far, record, check, seconds } = apart(t);
    const owners = check();
    far.state = state;
    setTimeout(() => (far.state = "up"), 50_000);
    await seconds(owners.settle(record(alice), 0));
    assert.equal(owners.refusal(record(alice)), undefined);
  });

  test(`virtual: a ${state} relay costs one turn, and a page none`, async (t) => {
    const { far, relay, record, check, seconds } = apart(t);
    const owners = check();
    far.state = state;
    const reading = new Client(relay, { owners: ownersOf(t) }).history(topicOf(t));
    assert.ok((await seconds(reading)) < 15);
    assert.match((await reading).incomplete, /has not answered/);
    const waited = await seconds(owners.settle(record(bob), performance.now()));
    assert.ok(waited >= 60 && waited < 68, `${waited} s`);
    assert.match(owners.refusal(record(bob)).reason, /has not answered/);
    assert.ok((await seconds(owners.settle(record(keyNumber(4)), performance.now()))) < 2);
  });
}

test("virtual: another owner's policy is a warning, and an error if the store has it", async (t) => {
  const { check, seconds } = apart(t);
  const [values, mistyped] = [new Map(), { [topicOf(t)]: bob.address }];
  const store = { get: async (name) => values.get(name), set: async (name, value) => void values.set(name, value) };
  const both = new RegExp(`${owner.address}.*${bob.address}`);
  await seconds(check(mistyped, store).open(topicOf(t)));
  await seconds(check(ownersOf(t), store).open(topicOf(t)));
  await assert.rejects(seconds(check(mistyped, store).open(topicOf(t))), both);
  assert.equal(console.warn.mock.calls.filter((call) => both.test(call.arguments[1])).length, 1);
});

test("an added writer counts at once, and a flood costs few requests", async (t) => {
  const [relay, served] = await serving(t);
  served.set(1, alice);
  const flood = Array.from({ length: 60 }, (_, index) => signed(t, keyNumber(10 + index), 1, "pay 99"));
  await put(a, ...flood, signed(t, alice, 1, "pay 10"));
  const subscriber = await openSubscriber(t, { relay, owners: ownersOf(t) });
  assert.deepEqual(await take(subscriber, 1), ["pay 10"]);
  await eventually(async () => !(await subscriber.receive(10)) && subscriber.eventsOf("refused").length === 60);
  assert.ok(served.asked < 20, `${served.asked} requests`);

  // These relays take only the default policy's hash, for which the last answer still serves.
  assert.equal(await subscriber.receive(1500), undefined);
  served.set(2, bob);
  await put(a, signed(t, bob, 1, "pay 20"));
  assert.deepEqual(await take(subscriber, 1), ["pay 20"]);
  assert.equal(subscriber.eventsOf("refused").length, 60);
});

test("a removal is learnt although no message names it", async (t) => {
  const [relay, served] = await serving(t, 2000);
  served.set(1, alice);
  const subscriber = await openSubscriber(t, { relay, owners: ownersOf(t) });
  served.set(2, bob);
  assert.equal(await subscriber.receive(3 * 2000), undefined);
  await put(a, signed(t, alice, 1, "pay 99"), signed(t, bob, 1, "pay 10"));
  assert.deepEqual(await take(subscriber, 1), ["pay 10"]);
  assert.equal(await subscriber.receive(200), undefined);
});

test("a name in the policy and wrong owners are errors", async (t) => {
  const [relay, served] = await serving(t);
  const client = new Client(relay, { owners: ownersOf(t) });
  t.after(() => client.close());
  served.set(1, alice, `02${sized(text("bob.eth"), 2)}`);
  await assert.rejects(client.subscribe(topicOf(t)), PolicyError);
  await assert.rejects(client.subscribe(topicOf(t), { group: "workers" }), /has a name in place of a key/);
  for (const owners of [new Map([["/a", owner.address]]), [], { "/a/*": owner.address }, { "/a": "12" }, null]) {
    assert.throws(() => new Client(relay, { owners }), ArgumentError);
  }
});

test("without a policy only the owner's requests and replies count", async (t) => {
  t.mock.method(console, "warn", () => undefined);
  const [topic, asked] = [topicOf(t), []];
  const clientOf = (key, owners) => {
    const client = new Client(direct(a), { key, owners });
    t.after(() => client.close());
    return client;
  };
  const [caller, stranger] = [clientOf(alice, { [`${topic}/replies`]: owner.address }), clientOf(bob)];
  await stranger.serve(topic, () => "price 99");
  await clientOf(owner, { [topic]: alice.address }).serve(topic, async (request) => {
    asked.push(request.text);
    const isFalseReply = ({ arguments: [, event] }) => event?.topic === `${topic}/replies`;
    await eventually(() => console.warn.mock.calls.some(isFalseReply));
    return "price 10";
  });
  await stranger.request(topic, "pears", { timeoutMs: 60_000 });
  assert.equal((await caller.request(topic, "apples", { timeoutMs: 60_000 })).text, "price 10");
  assert.deepEqual(asked, ["apples"]);
});

test("a table has only the owner's writers, and goes back to an older value when one is removed", async (t) => {
  const [relay, served] = await serving(t);
  const entries = [alice, bob].map((key, n) => {
    const message = signed(t, key, 1, wrap(Buffer.from(`value ${n}`), { key: "k" }), { timestamp: Date.now() + n });
    return { message: new Uint8Array(frameOf(message)).toBase64(), records: "1" };
  });
  let epoch = "first";
  served.table = (query) => {
    const cursor = query.get("cursor");
    const page = { erased: [], cursor: epoch, restart: !!cursor && cursor !== epoch, incomplete: "", firm: "" };
    return Response.json({ ...page, entries: cursor === epoch ? [] : [entries[epoch === "first" ? 1 : 0]] });
  };
  served.set(1, alice, bob);
  const client = new Client(relay, { owners: ownersOf(t) });
  t.after(() => client.close());

  const table = await client.table(topicOf(t));
  assert.equal(table.get("k").text, "value 1");
  served.set(2, alice);
  epoch = "second";

  assert.equal((await table.changes().next()).value.message.text, "value 0");
});
