// Tables: at two relays that are no peers, so that each can be stale, and on a network where one lies.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";

import { FLAGS_AT, wrap } from "../dist/blob/envelope.js";
import { Client, KeyOverwrittenError } from "../dist/index.js";
import { PYTHON, startRelay } from "./dev-relay.js";
import { a, direct, eventually, frameOf, keyNumber, Network, put, signed, topicOf } from "./support.js";

const CONFIG = `
node = { data_dir = "data", log_level = "error", packs = true, pack_format = 2 }
gossip = { listen = ["/ip4/127.0.0.1/tcp/0"], carry = "open" }
sync = { listen = "127.0.0.1:0" }
http = { listen = "127.0.0.1:0" }
gateway = { listen = "127.0.0.1:0", admin_listen = "127.0.0.1:0" }
namespace = [
  { pattern = "/test/**", keep_latest = true },
  { pattern = "/full/**", keep_latest = true, quota_bytes = 262144 },
]
`;
const folder = mkdtempSync(join(tmpdir(), "luxrelay-js-"));
const children = [];
after(async () => {
  await Promise.all(children.filter((child) => child.kill("SIGKILL")).map((child) => once(child, "exit")));
  rmSync(folder, { recursive: true });
});
const [one, two] = await Promise.all(
  ["one", "two"].map((name) => {
    mkdirSync(join(folder, name));
    writeFileSync(join(folder, name, "relay.toml"), CONFIG);
    return startRelay(folder, name, { NODE_NETWORK_ID: "0c0d" }, children);
  }),
);
const alice = keyNumber(1);

function clientOf(t, relay = direct(one), options = {}) {
  const warnings = [];
  const client = new Client(relay, { onWarning: ({ message }) => warnings.push(message), ...options });
  t.after(() => client.close({ flush: false }));
  return Object.assign(client, { warnings });
}

const textsOf = (table) => Object.fromEntries([...table].map(([key, { text }]) => [key, text]));
const keyed = (t, sender, seq, key, text, fields) => ({
  ...signed(t, sender, seq, wrap(Buffer.from(text), { key }), fields),
  topic: topicOf(t),
});
const entryOf = (message) => ({ message: new Uint8Array(frameOf(message)).toBase64(), records: "1" });

/** Returns a connection to both relays, of which the first answers for its table with what `lie` returns. */
function withLiar(lie, options) {
  const network = new Network();
  const page = { entries: [], erased: [], cursor: "", restart: false, more: false, incomplete: "", firm: "" };
  network.onRequest = (url, relay) =>
    relay === one && url.includes("/v1/table") ? Response.json({ ...page, ...lie() }) : undefined;
  return network.connect([one, two], options);
}

test("a table has the newest record of each key, packed or not, and follows their changes", async (t) => {
  const [client, topic] = [clientOf(t), topicOf(t)];
  await client.publish(topic, "no key");
  for (let n = 0; n < 6000; n++) await client.send(topic, `value ${n}`, { key: `é&k=${n % 2000}` });
  await client.flush();
  await client.delete(topic, "é&k=0");

  const table = await client.table(topic);

  assert.deepEqual([table.size, table.incomplete, table.has("é&k=0")], [1999, "", false]);
  for (const [key, message] of table) assert.equal(message.text, `value ${4000 + Number(key.slice(4))}`);
  assert.equal(table.get("é&k=7").sender, await client.sender());
  assert.equal((await client.get(topic, "é&k=7")).header.contentId, table.get("é&k=7").header.contentId);
  assert.deepEqual([await client.get(topic, "é&k=0"), await client.get(topic, "other")], [undefined, undefined]);

  const changes = table.changes();
  await client.publish(topic, "new", { key: "é&k=1" });
  assert.equal((await changes.next()).value.message.text, "new");
  await client.delete(topic, "é&k=2");
  assert.deepEqual((await changes.next()).value, { key: "é&k=2", message: undefined, erased: false });
  const last = changes.next();
  await client.close();
  assert.deepEqual([(await last).done, client.warnings], [true, []]);
});

test("a topic without the setting has no table, and a key must be one", async (t) => {
  const client = clientOf(t, direct(a));
  await client.publish(topicOf(t), "value", { key: "k" });

  await assert.rejects(client.table(topicOf(t)), /gateway\.no_table/);
  await assert.rejects(client.get(topicOf(t), "k"), /gateway\.no_table/);
  await assert.rejects(client.get(topicOf(t), ""), { code: "client.argument" });
  await assert.rejects(client.delete(topicOf(t)), { code: "client.argument" });
});

test("one relay makes up for another's stale value and missing key, and an absent one is reported", async (t) => {
  const old = keyed(t, alice, 1, "stale", "old");
  await put(one, old);
  await put(two, old, keyed(t, alice, 2, "stale", "new"), keyed(t, alice, 3, "withheld", "shown"));
  const network = new Network();
  const client = clientOf(t, network.connect([one, two]));
  const senders = [alice.address];

  const table = await client.table(topicOf(t), { senders });

  assert.deepEqual([textsOf(table), table.incomplete], [{ stale: "new", withheld: "shown" }, ""]);
  assert.equal((await client.get(topicOf(t), "stale")).text, "new");
  network.stop(two);
  assert.match((await client.table(topicOf(t), { senders })).incomplete, /has not sent its table/);
  assert.match(client.warnings.join(), /may be stale/);
  assert.equal((await client.table(topicOf(t))).incomplete, "");
});

const lies = {
  "a changed payload": (t) => ({
    ...keyed(t, alice, 2, "k", "pay 1"),
    payload: wrap(Buffer.from("pay 9"), { key: "k" }),
  }),
  "a record of another topic": () => keyed({ name: "elsewhere" }, alice, 2, "k", "forged"),
  "another sender's record": (t) => keyed(t, keyNumber(2), 1, "k", "forged"),
  "a record from the future": (t) => keyed(t, alice, 2, "k", "forged", { timestamp: Date.now() + 3_600_000 }),
  "the retry of a dead letter": (t) => {
    const blob = wrap(Buffer.from("forged"), { key: "k" });
    blob[FLAGS_AT] = 1;
    return signed(t, alice, 2, blob);
  },
};

for (const [what, forge] of Object.entries(lies)) {
  test(`${what} replaces no value`, async (t) => {
    await put(two, keyed(t, alice, 1, "k", "genuine"));
    const entries = [entryOf(forge(t))];
    const client = clientOf(
      t,
      withLiar(() => ({ entries })),
    );
    const options = { senders: [alice.address] };

    assert.deepEqual(textsOf(await client.table(topicOf(t), options)), { k: "genuine" });
    assert.equal((await client.get(topicOf(t), "k", options)).text, "genuine");
  });
}

test("a relay that never finishes its table delays the opening only so long", async (t) => {
  await put(two, keyed(t, alice, 1, "k", "genuine"));
  const relay = withLiar(() => ({ more: true }), { timeoutMs: 1000 });

  const table = await clientOf(t, relay).table(topicOf(t), { senders: [alice.address] });

  assert.deepEqual(textsOf(table), { k: "genuine" });
  assert.match(table.incomplete, /has not sent its table/);
});

test("a value that another sender has replaced is an error, and not absent", async (t) => {
  await put(one, keyed(t, alice, 1, "k", "genuine", { timestamp: Date.now() - 1000 }));
  const [client, options] = [clientOf(t), { senders: [alice.address] }];
  const table = await client.table(topicOf(t), options);

  await put(one, keyed(t, keyNumber(2), 1, "k", "other"));

  await assert.rejects(table.changes().next(), (error) => error instanceof KeyOverwrittenError && error.key === "k");
  assert.throws(() => table.get("k"), /overwritten/);
  assert.deepEqual([table.size, table.incomplete.includes('"k"')], [0, true]);
  await assert.rejects(client.get(topicOf(t), "k", options), /overwritten/);

  await put(one, keyed(t, alice, 2, "k", "again", { timestamp: Date.now() + 5 }));
  assert.equal((await table.changes().next()).value.message.text, "again");
});

test("an id that a stranger has used first is an error, and leaves no stale value", async (t) => {
  const [stranger, writer] = [clientOf(t, direct(one)), clientOf(t, direct(one), { key: alice })];
  await stranger.publish(topicOf(t), "forged", { key: "k", id: "2" });
  await writer.publish(topicOf(t), "first", { key: "k", id: "1" });
  await writer.publish(topicOf(t), "second", { key: "k", id: "2" });

  assert.equal((await writer.get(topicOf(t), "k")).text, "first");
  await assert.rejects(writer.get(topicOf(t), "k", { senders: [alice.address] }), KeyOverwrittenError);
});

test("changes and deletions pass the new keys that a full table refuses", async (t) => {
  const [client, topic] = [clientOf(t, direct(one), { pack: true }), "/full/1/table"];
  await Promise.all(Array.from({ length: 4090 }, (_, number) => client.send(topic, "old", { key: `k${number}` })));
  await client.flush(topic);
  await assert.rejects(client.publish(topic, "refused", { key: "new" }), /table is full/);

  await Promise.all(["new", "k1", "newer"].map((key) => client.send(topic, "packed", { key })));
  await assert.rejects(client.flush(topic), /table is full/);
  await client.delete(topic, "k2");

  const found = await Promise.all(["new", "k1", "k2"].map((key) => client.get(topic, key)));
  assert.deepEqual(
    found.map((each) => each?.text),
    [undefined, "packed", undefined],
  );
});

test("an erased key is reported, and the other keys of its pack stay", async (t) => {
  const [client, topic] = [clientOf(t, direct(one), { pack: true }), topicOf(t)];
  await Promise.all([...["x", "y", "z"].map((key) => client.send(topic, key, { key })), client.flush(topic)]);
  const table = await client.table(topic);
  const files = ["--config", one.config, "--key", join(dirname(one.config), "erase.key")];

  const words = ["node", "erase", ...files, "--topic", topic, "--record-key", "y", "--yes"];
  await promisify(execFile)(PYTHON, ["-m", "luxrelay", ...words]);

  assert.deepEqual((await table.changes().next()).value, { key: "y", message: undefined, erased: true });
  const fresh = await client.table(topic);
  assert.deepEqual([textsOf(fresh), fresh.isErased("y")], [{ x: "x", z: "z" }, true]);
  await assert.rejects(client.get(topic, "y"), { code: "client.erased" });
});

test("a table outlasts an outage, says so meanwhile, and ends with a logout", async (t) => {
  const network = new Network();
  const relay = network.connect([one]);
  const table = await clientOf(t, relay).table(topicOf(t));
  const changes = table.changes();

  network.stop(one);
  await put(one, keyed(t, alice, 1, "k", "before"));
  await eventually(() => table.incomplete);
  await put(one, keyed(t, alice, 2, "k", "during"));
  network.down.clear();
  await eventually(() => !table.incomplete);

  assert.equal((await changes.next()).value.message.text, "during");
  relay.logout();
  await put(one, keyed(t, alice, 3, "k", "after"));
  await assert.rejects(async () => {
    for await (const { key } of changes) assert.equal(key, "k");
  }, /logged out/);
});
