import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { PYTHON } from "./dev-relay.js";
import { a, direct, openPublisher, strict, topicOf } from "./support.js";

function verify(t, proof) {
  const folder = mkdtempSync(join(tmpdir(), "luxrelay-js-"));
  t.after(() => rmSync(folder, { recursive: true }));
  writeFileSync(join(folder, "proof.json"), proof);
  return JSON.parse(execFileSync(PYTHON, ["-m", "luxrelay", "verify", join(folder, "proof.json"), "--json"]));
}

test("the command verifies a proof with an envelope, a bound signature and a storage receipt", async (t) => {
  const headers = { Authorization: `Bearer ${strict.token}` };
  const { peerId } = await (await fetch(`${strict.url}/v1/limits`, { headers })).json();
  const publisher = await openPublisher(t, { relay: direct(strict), trustedRelays: [peerId] });

  const [, receipt] = await Promise.all([publisher.publish("another"), publisher.publish("größer", { id: "17" })]);

  const { topic, storedBy, blob } = verify(t, receipt.proof("größer"));
  assert.deepEqual([topic, storedBy], [topicOf(t), [peerId]]);
  assert.ok(blob.endsWith(Buffer.from("größer").toString("hex")));
});

test("a proof can leave the payload out, but takes no other", async (t) => {
  const receipt = await (await openPublisher(t, { relay: direct(a) })).publish("apples");

  assert.equal(verify(t, receipt.proof(null)).blob, null);
  assert.throws(() => receipt.proof("pears"), { code: "client.argument" });
  assert.equal(structuredClone(receipt).seq, 1);
});
