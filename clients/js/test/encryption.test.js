// Encrypted topics at a real relay, whose readers the owner changes with the command.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { createPrivateKey } from "node:crypto";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";

import { wrap } from "../dist/blob/envelope.js";
import { MARKER } from "../dist/encryption/marker.js";
import { DecryptionError, memoryStore, PolicyError } from "../dist/index.js";
import { topicNamespace } from "../dist/namespace.js";
import { Client, RequestFailedError } from "../dist/node.js";
import { PYTHON, startRelay } from "./dev-relay.js";
import {
  direct,
  eventually,
  frameOf,
  keyNumber,
  loseRequest,
  Network,
  numbered,
  put,
  signed,
  take,
  topicOf,
} from "./support.js";

const CONFIG = `
node = { data_dir = "data", log_level = "error", packs = true, pack_format = 2 }
gossip = { listen = ["/ip4/127.0.0.1/tcp/0"], carry = "open" }
sync = { listen = "127.0.0.1:0" }
http = { listen = "127.0.0.1:0" }
gateway = { listen = "127.0.0.1:0", admin_listen = "127.0.0.1:0" }
namespace = [{ pattern = "/test/**", keep_latest = true }]
`;
const folder = mkdtempSync(join(tmpdir(), "luxrelay-js-"));
const children = [];
after(async () => {
  await Promise.all(children.filter((child) => child.kill("SIGKILL")).map((child) => once(child, "exit")));
  rmSync(folder, { recursive: true });
});
mkdirSync(join(folder, "relay"));
writeFileSync(join(folder, "relay", "relay.toml"), CONFIG);
const relay = await startRelay(folder, "relay", {}, children);
const [owner, sender, carrier, customs, outsider] = [1, 2, 3, 4, 5].map(keyNumber);
const hex = (bytes) => Buffer.from(bytes).toString("hex");

function keyFile(key) {
  const [path, der] = [join(folder, `${key.address}.pem`), `302e020100300506032b657004220420${hex(key.exportSeed())}`];
  const secret = createPrivateKey({ key: Buffer.from(der, "hex"), format: "der", type: "pkcs8" });
  writeFileSync(path, secret.export({ format: "pem", type: "pkcs8" }), { mode: 0o600 });
  return path;
}

/** Runs a command in the context that `luxrelay dev` has made. */
async function command(...words) {
  const env = { ...process.env, XDG_CONFIG_HOME: folder };
  return (await promisify(execFile)(PYTHON, ["-m", "luxrelay", ...words], { env })).stdout;
}

const readers = (t, action, key, ...more) =>
  command("readers", action, topicOf(t), hex(key.publicField), "--key", keyFile(owner), ...more);
const asReader = (key) => ["--owner", owner.address, "--key", keyFile(key)];

function clientOf(t, key, options = {}) {
  const { connection = direct(relay), ...others } = options;
  const client = new Client(connection, { key, owners: { [topicOf(t)]: owner.address }, onWarning() {}, ...others });
  t.after(() => client.close({ flush: false }).catch(() => {}));
  return client;
}

const because = (reason) => (error) => error instanceof DecryptionError && error.code === `decryption.${reason}`;
const textsOf = ({ messages }) => messages.map(({ text }) => text);

async function fetched(path) {
  return fetch(relay.url + path, { headers: { Authorization: `Bearer ${relay.token}` } });
}

/** Returns the blobs that the relay has of a topic, as one text. */
async function storedText(topic) {
  const url = `${relay.url}/v1/history?limit=1000&topic=${encodeURIComponent(topic)}`;
  const headers = { Authorization: `Bearer ${relay.token}`, Accept: "application/vnd.luxrelay.messages;packs=2" };
  return (await fetch(url, { headers })).text();
}

/** Stores a payload as it is, as a program without a client can. */
async function putRaw(t, seq, payload) {
  const { policyHashes } = await (await fetched(`/v1/namespaces/${topicNamespace(topicOf(t))}/policy`)).json();
  await put(relay, signed(t, outsider, seq, payload, { policyHash: policyHashes[0] }));
}

/** Returns the store of a sender that has ended with a signed message that no relay has got. */
async function leftOver(t, key, text, options) {
  const [store, network] = [memoryStore(), new Network()];
  network.onPublish = Array(1000).fill(loseRequest);
  const client = clientOf(t, key, { store, connection: network.connect([relay]), ...options });
  await client.send(topicOf(t), text);
  await eventually(() => network.published.length);
  await assert.rejects(client.close({ flush: false }));
  return store;
}

test("only readers read", async (t) => {
  const topic = topicOf(t);
  await readers(t, "add", carrier);
  const [writer, reader] = [clientOf(t, sender, { pack: true }), clientOf(t, carrier)];
  const options = { key: "o-1", id: "17", attributes: { colour: "secret blue" } };
  const receipt = await writer.publish(topic, "secret order", options);
  const many = numbered(700);
  await Promise.all([...many.map((text, n) => writer.send(topic, text, { key: `k-${n % 2}` })), writer.flush(topic)]);
  await writer.delete(topic, "k-1");

  await t.test("the relay has no text", async () => {
    const stored = await storedText(topic);
    assert.match(stored, /o-1/);
    assert.doesNotMatch(stored, /secret|colour|message \d/);
  });

  await t.test("a subscriber, a page and a table have the clear text", async () => {
    const subscriber = await reader.subscribe(topic);
    const { text, key, id, attributes, encrypted } = await subscriber.receive(60_000);
    assert.deepEqual({ text, key, id, attributes, encrypted }, { text: "secret order", ...options, encrypted: true });
    assert.deepEqual(await take(subscriber, 700), many);
    assert.ok((await subscriber.receive(60_000)).deleted);
    const page = await reader.history(topic, { limit: 2, key: "k-0" });
    assert.deepEqual(textsOf(page), ["message 697", "message 699"]);
    assert.ok(page.messages[0].packed);
    const table = await reader.table(topic);
    assert.deepEqual([...table.values()].map((each) => each.text).sort(), ["message 699", "secret order"]);
    assert.equal((await reader.get(topic, "o-1")).text, "secret order");
  });

  await t.test("Python reads it, and the other way round", async () => {
    assert.match(await command("sub", topic, "--last", "2", "--count", "1", ...asReader(carrier)), /message 700/);
    await command("pub", topic, "from Python", ...asReader(owner));
    assert.deepEqual(textsOf(await reader.history(topic, { limit: 1 })), ["from Python"]);
  });

  await t.test("a proof discloses its record only if asked", async () => {
    const path = join(folder, "proof.json");
    writeFileSync(path, receipt.proof("secret order", { disclose: true }));
    assert.match(await command("verify", path), /secret order/);
    assert.doesNotMatch(receipt.proof("secret order"), new RegExp(`dataKey|${hex("secret")}`));
    assert.throws(() => receipt.proof("another order"), { code: "client.argument" });
  });

  await t.test("others learn why they cannot read", async () => {
    const strangers = { not_listed: clientOf(t, outsider) };
    strangers.no_owner = clientOf(t, carrier, { owners: undefined });
    strangers.unknown_key = clientOf(t, carrier, { owners: { [topic]: outsider.address } });
    t.mock.method(console, "warn", () => undefined);
    for (const [reason, client] of Object.entries(strangers)) {
      await assert.rejects((await client.subscribe(topic)).receive(60_000), because(reason));
      await assert.rejects(client.history(topic), because(reason));
      await assert.rejects(client.get(topic, "o-1"), because(reason));
    }
  });

  await t.test("a header alone is not refused while the policy is hidden", async () => {
    const network = new Network();
    const { header } = signed(t, sender, 1, "x".repeat(148), { policyHash: "11".repeat(32) });
    network.onFrame = (frame) => [typeof frame === "string" ? frame : frameOf({ header, payload: Buffer.of() }, 0)];
    network.onRequest = (url) =>
      url.includes("/policy/documents") ? Response.json({ documents: [], nextCursor: "" }) : undefined;
    const deceived = clientOf(t, carrier, { connection: network.connect([relay]) });
    const events = [];
    const subscriber = await deceived.subscribe(topic, { onEvent: (event) => events.push(event.type) });
    await assert.rejects(subscriber.receive(60_000), because("unknown_key"));
    assert.ok(!events.includes("refused"));
  });

  await t.test("a table takes no deletion that does not decrypt", async () => {
    await putRaw(t, 1, wrap(new Uint8Array(), { key: "o-1", deleted: true }));
    await assert.rejects(reader.get(topic, "o-1"), because("damaged"));
    const table = await reader.table(topic);
    assert.throws(() => table.get("o-1"), because("damaged"));
  });

  await t.test("a sender without the owner or its policy sends nothing", async () => {
    const network = new Network();
    const refused = (pattern) => (error) => error.cause instanceof PolicyError && pattern.test(error.message);
    const unaware = clientOf(t, outsider, { connection: network.connect([relay]), owners: {}, encrypted: [topic] });
    await assert.rejects(unaware.publish(topic, "clear"), refused(/has not named its owner/));
    network.onRequest = (url) => {
      if (url.includes("/policy/documents")) return Response.json({ documents: [], nextCursor: "" });
      return url.includes("/policy") ? Response.json({ code: "gateway.absent" }, { status: 404 }) : undefined;
    };
    const deceived = clientOf(t, outsider, { connection: network.connect([relay]) });
    await assert.rejects(deceived.publish(topic, "clear"), refused(/no relay shows a policy/));
    assert.deepEqual(network.published, []);
  });

  await t.test("a payload that only fits in clear text is given back", async () => {
    const payload = new Uint8Array(2 * 1024 * 1024).fill(7);
    const error = await writer.publish(topic, payload).catch((error) => error);
    assert.match(error.message, /exceeds 2 MiB/);
    assert.deepEqual(error.payloads, [payload]);
    await writer.publish(topic, "the next one");
  });
});

test("a change of readers", async (t) => {
  const topic = topicOf(t);
  t.mock.method(console, "warn", () => undefined);
  const clearText = await leftOver(t, outsider, "too early", { owners: undefined });
  await readers(t, "add", carrier);
  const warnings = [];
  await clientOf(t, outsider, { store: clearText, onWarning: (error) => warnings.push(error) }).flush(topic);
  assert.match(warnings[0].message, /has signed the message as clear text/);
  const [writer, first, second] = [sender, carrier, customs].map((key) => clientOf(t, key));
  await writer.delete(topic, "gone");
  await writer.publish(topic, "one", { key: "old" });
  const leaving = await first.subscribe(topic);
  assert.deepEqual(await take(leaving, 2), ["", "one"]);
  const store = await leftOver(t, keyNumber(6), "left over");
  const ending = await first.table(topic);

  await readers(t, "add", customs);
  await readers(t, "remove", carrier);
  await writer.publish(topic, "two", { key: "new" });
  await clientOf(t, keyNumber(6), { store }).flush(topic);

  await assert.rejects(leaving.receive(60_000), because("removed"));
  await assert.rejects(leaving.receive(60_000), because("removed"));
  const page = await second.history(topic);
  assert.deepEqual(textsOf(page), ["two", "left over"]);
  assert.deepEqual(
    page.refused.map(({ error }) => error.reason),
    ["earlier", "earlier"],
  );
  await assert.rejects(second.get(topic, "old"), because("earlier"));
  const table = await second.table(topic);
  assert.ok(!table.has("gone"));
  assert.throws(() => new Map(table).get("old").text, because("earlier"));
  await eventually(() => ending.incomplete.includes("has ended"));
  assert.throws(() => ending.get("old"), because("removed"));
  assert.throws(() => [...ending], because("removed"));
  await readers(t, "add", customs, "--past");
  await eventually(() => [...table.values()].every((each) => Object.keys(each).includes("payload")));
  assert.equal(table.get("old").text, "one");

  await readers(t, "add", carrier, "--past");
  assert.deepEqual((await take(leaving, 2)).sort(), ["left over", "two"]);
});

const SIGN_RIVAL = `
import sys
from dataclasses import replace
from pathlib import Path
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.keyfile import read_key_file
lost, key = SignedPolicy.decode(bytes.fromhex(sys.argv[1])), read_key_file(Path(sys.argv[2]))
keyring = Keyring.make(lost.namespace_id, [bytes(range(32))], {key.public_field: 0})
rival = replace(lost, policy=keyring.put_into(replace(lost.policy, version=2)), activation_ms=int(sys.argv[3]))
print(rival.signed_by(key).encode().hex())`;

test("a record of a lost version stops a reader", async (t) => {
  const topic = topicOf(t);
  await readers(t, "add", carrier);
  await clientOf(t, sender).publish(topic, "one");
  const page = await (await fetched(`/v1/namespaces/${topicNamespace(topic)}/policy/documents`)).json();
  const lost = page.documents[0].replace(/^0x/, "");
  // A later version without that key, in whose time of grace the record is however slow the machine.
  const words = ["-c", SIGN_RIVAL, lost, keyFile(owner), String(Date.now())];
  const winner = (await promisify(execFile)(PYTHON, words)).stdout.trim();
  const network = new Network();
  network.onRequest = (url) =>
    url.includes("/policy/documents") ? Response.json({ documents: [lost, winner], nextCursor: "" }) : undefined;

  const reader = clientOf(t, owner, { connection: network.connect([relay]) });

  await assert.rejects(reader.history(topic), because("unknown_key"));
});

test("groups and requests", async (t) => {
  const topic = topicOf(t);
  await readers(t, "add", carrier);
  const [writer, reader] = [clientOf(t, sender), clientOf(t, carrier)];
  const damaged = [Buffer.from("clear text"), Buffer.concat([MARKER, Buffer.alloc(200)])];
  for (const [n, payload] of damaged.entries()) await putRaw(t, n + 1, payload);
  await writer.publish(topic, "secret job");

  await t.test("an outsider's records stop no subscriber", async () => {
    const events = [];
    const subscriber = await reader.subscribe(topic, { start: { last: 3 }, onEvent: (event) => events.push(event) });
    assert.deepEqual(await take(subscriber, 1), ["secret job"]);
    assert.deepEqual(
      events.flatMap(({ error }) => error?.reason ?? []),
      ["damaged", "damaged"],
    );
    await subscriber.close();
  });

  await t.test("a worker without the key costs no attempt, and an error text is for readers only", async () => {
    const options = { group: "packers", maxAttempts: 1, onEvent() {} };
    t.mock.method(console, "warn", () => undefined);
    for (const [reason, named] of Object.entries({ not_listed: owner, unknown_key: customs })) {
      const stranger = await clientOf(t, outsider, { owners: { [topic]: named.address } }).subscribe(topic, options);
      await assert.rejects(stranger.receive(60_000), because(reason));
      await stranger.close();
    }
    const member = await reader.subscribe(topic, options);
    const job = await member.receive(60_000);
    assert.deepEqual([job.text, job.attempt], ["secret job", 1]);

    await job.reject("no such customer");

    const letters = `${topic}/dead-letters`;
    await eventually(async () => (await storedText(letters)).match(/deadLetter/g)?.length === 3);
    assert.doesNotMatch(await storedText(letters), /secret|customer/);
    const shown = await command("group", "dead-letters", topic, ...asReader(carrier));
    assert.match(shown, /no such customer.*secret job/);
    await member.close();
  });

  await t.test("a caller that is no reader gets its reply, and nobody else does", async () => {
    const [caller, responder] = [sender, carrier].map((key) => clientOf(t, key));
    const forger = clientOf(t, outsider, { owners: undefined });
    await responder.serve(topic, async (request) => {
      await forger.publish(`${topic}/replies`, `REP1 ${request.sender} ${request.id} ok\nforged`);
      if (request.text === "pears") throw new RequestFailedError("secret shortage");
      return { payload: `secret price of ${request.text}`, attributes: request.attributes };
    });

    const reply = await caller.request(topic, "apples", { timeoutMs: 60_000, attributes: { unit: "secret kg" } });

    assert.deepEqual([reply.text, reply.attributes], ["secret price of apples", { unit: "secret kg" }]);
    await assert.rejects(caller.request(topic, "pears", { timeoutMs: 60_000 }), { reason: "secret shortage" });
    assert.match(
      await command("request", topic, "plums", "--timeout-s", "60", "--topic-owner", owner.address),
      /price of plums/,
    );
    assert.doesNotMatch((await storedText(topic)) + (await storedText(`${topic}/replies`)), /secret|apples|plums/);
  });
});

test("a plain payload may begin with the marker", async (t) => {
  const client = clientOf(t, sender, { owners: undefined });
  await client.publish(topicOf(t), MARKER);

  const [{ payload, encrypted }] = (await client.history(topicOf(t))).messages;

  assert.deepEqual([payload, encrypted], [MARKER, false]);
});
