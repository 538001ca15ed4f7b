// The conformance vectors of the repository.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";

import { Point } from "@noble/ed25519";

import { fieldsOf, oldRow } from "../dist/blob/cell.js";
import { unwrap } from "../dist/blob/envelope.js";
import { readExcerpt, signPack } from "../dist/blob/excerpt.js";
import { packHead, packOf, recordId, rowsOf } from "../dist/blob/pack.js";
import { contentsOf } from "../dist/blob/read.js";
import { blobOf, draftsOf } from "../dist/blob/write.js";
import { fromHex, toHex } from "../dist/bytes.js";
import { verifyEd25519, verifyEd25519Async } from "../dist/ed25519.js";
import { encryptError } from "../dist/encryption/error-text.js";
import { decodeKeyring, unlock } from "../dist/encryption/keyring.js";
import { hpkeDecrypt } from "../dist/encryption/keys.js";
import { opened, RecordDecryptor } from "../dist/encryption/record-cipher.js";
import { decodeHeader, signHeader, verifyHeader } from "../dist/header.js";
import { ArgumentError, PolicyError, RemoteError, SigningKey } from "../dist/index.js";
import { laneOf, topicNamespace } from "../dist/namespace.js";
import { OwnerPolicy } from "../dist/owners/policy.js";
import * as portable from "../dist/primitives.js";
import * as native from "../dist/primitives-node.js";
import { signersOf } from "../dist/replicas.js";
import { addressOf } from "../dist/schemes.js";
import { TableMerge } from "../dist/table/merge.js";

function casesOf(kind) {
  const folder = new URL(`../../../vectors/${kind}/`, import.meta.url);
  const files = readdirSync(folder).filter((name) => name.endsWith(".json"));
  return files.flatMap((name) => JSON.parse(readFileSync(new URL(name, folder), "utf8")).cases);
}

const headers = casesOf("header");
const prefixed = (value) => `0x${typeof value === "string" ? value : toHex(value)}`;

test("malformed headers are refused", () => {
  const cases = headers.filter(({ expect }) => !expect.wellFormed);
  assert.ok(cases.length > 90);
  for (const { name, given } of cases) assert.throws(() => decodeHeader(fromHex(given.header)), RemoteError, name);
});

test("well-formed headers of all five schemes have the expected fields and verdict", async () => {
  const verdicts = new Set();
  for (const { name, given, expect } of headers.filter(({ expect }) => expect.wellFormed)) {
    const header = decodeHeader(fromHex(given.header));
    assert.equal(await verifyHeader(header), expect.signature, name);
    assert.equal(prefixed(header.contentId), expect.contentId, name);
    if (expect.senderAddress) assert.equal(prefixed(addressOf(header.senderPubKey)), expect.senderAddress, name);
    for (const field of ["seq", "timestamp", "blobLen"]) assert.equal(header[field], expect.json[field], name);
    for (const field of ["namespaceId", "blobCommitment", "policyHash", "senderPubKey", "signature", "feeProof"]) {
      assert.equal(prefixed(header[field]), expect.json[field], name);
    }
    verdicts.add(`${header.senderPubKey[0]} ${expect.signature}`);
  }
  assert.equal(verdicts.size, 10);
});

test("signing reproduces vector V1 byte for byte", () => {
  const { given, expect } = headers.find(({ name }) => name === "V1");
  const key = new SigningKey(fromHex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")); // RFC 8032
  assert.equal(prefixed(signHeader(key, expect.json, new Uint8Array()).bytes), given.header);
});

test("topics and lanes have the expected ids", () => {
  const derivations = {
    topic: ({ topic }) => topicNamespace(topic),
    lane: ({ parent, senderPubKey }) => laneOf(parent, fromHex(senderPubKey)),
  };
  const cases = casesOf("namespace").filter(({ given }) => given.derive in derivations);
  assert.equal(new Set(cases.map(({ given }) => given.derive)).size, 2);
  for (const { name, given, expect } of cases) {
    const derive = () => prefixed(derivations[given.derive](given));
    if (expect.wellFormed) assert.equal(derive(), expect.namespaceId, name);
    else if (given.derive === "topic") assert.throws(derive, ArgumentError, name);
  }
});

test("storage receipts count as expected", () => {
  const cases = casesOf("storage").filter(({ given }) => given.storageReceipts);
  assert.ok(cases.length > 10);
  for (const { name, given, expect } of cases) {
    const ids = given.headers.map((header) => decodeHeader(fromHex(header)).contentId);
    const signers = signersOf(given.storageReceipts, fromHex(given.nonce), ids, given.trusted);
    assert.deepEqual(
      signers.map(({ length }) => length),
      expect.copies,
      name,
    );
  }
});

test("envelopes are read and written as the vectors say", () => {
  const cases = casesOf("attributes");
  assert.ok(cases.length >= 40);
  for (const { name, given, expect } of cases) {
    const [payload, envelope] = unwrap(fromHex(given.blob));
    assert.equal(!!envelope, expect.wellFormed, name);
    assert.equal(prefixed(payload), expect.payload ?? given.blob, name);
    if (!envelope) continue;
    const { attributes, id = null, delayMs = 0 } = envelope;
    assert.deepEqual([Object.entries(attributes), id, delayMs], [expect.attributes, expect.id, expect.delayMs], name);
    // Only the command that puts dead letters back sets `retry`.
    if (!expect.retry) assert.equal(prefixed(blobOf(payload, envelope)), expect.written, name);
  }
});

test("packs", () => {
  const cases = casesOf("pack");
  assert.ok(cases.length >= 20);
  for (const { name, given, expect } of cases) {
    const rows = rowsOf(fromHex(given.blob));
    assert.deepEqual(
      rows?.map(({ payload }) => prefixed(payload)),
      expect.payloads,
      name,
    );
    if (expect.attributes)
      assert.deepEqual(
        rows.map(({ cell }) => Object.entries(fieldsOf(cell).attributes ?? {})),
        expect.attributes,
        name,
      );
    if (!expect.written) continue;
    const { format } = packHead(fromHex(given.blob));
    const again = draftsOf(fromHex(given.blob)).map((draft) => (format === 1 ? oldRow(draft) : draft));
    // The vectors' envelope has no room for a second signature.
    assert.deepEqual(unwrap(packOf(again, format))[0], unwrap(fromHex(expect.written))[0], name);
  }
});

test("second signatures and excerpts", () => {
  const cases = casesOf("excerpt");
  assert.ok(cases.length >= 20);
  for (const { name, given, expect } of cases.filter(({ given }) => given.pack)) {
    const place = { namespaceId: given.namespaceId, seq: Number(given.seq), timestamp: Number(given.timestamp) };
    const key = new SigningKey(fromHex(given.keySeed));
    assert.equal(prefixed(signPack(fromHex(given.pack), key, place, () => fromHex(given.seed))), expect.blob, name);
  }
  for (const { name, given, expect } of cases.filter(({ given }) => given.excerpt)) {
    const header = decodeHeader(fromHex(given.header));
    const rows = readExcerpt(header, fromHex(given.excerpt));
    const indexes = rows?.flatMap((row, index) => (row ? index : []));
    const shown = rows && {
      count: rows.length,
      indexes,
      ids: indexes.map((index) => prefixed(recordId(header.contentId, index))),
      payloads: indexes.map((index) => prefixed(rows[index].payload)),
      attributes: indexes.map((index) => prefixed(rows[index].cell)),
    };
    assert.deepEqual({ valid: !!rows, ...shown }, expect, name);
  }
});

function columnsOf(contents) {
  const column = (read) => contents.map(({ options = {} }) => read(options));
  return {
    payloads: contents.map(({ payload }) => prefixed(payload)),
    attributes: column(({ attributes = {} }) => Object.entries(attributes)),
    ids: column(({ id = null }) => id),
    keys: column(({ key = null }) => key),
    deleted: column(({ deleted = false }) => deleted),
  };
}

test("packs of format 2, and keys", () => {
  const cases = casesOf("records").filter(({ given }) => given.blob);
  assert.ok(cases.length >= 50);
  for (const { name, given, expect } of cases) {
    const blob = fromHex(given.blob);
    const records = expect.payloads && { delayMs: draftsOf(blob)[0].delayMs, ...columnsOf(contentsOf(blob)) };
    assert.deepEqual({ packed: !!rowsOf(blob), ...records }, expect, name);
  }
});

test("second signatures and excerpts of format 2", () => {
  const cases = casesOf("records").filter(({ given }) => !given.blob);
  assert.ok(cases.length >= 20);
  for (const { name, given, expect } of cases.filter(({ given }) => given.pack)) {
    const key = new SigningKey(fromHex(given.keySeed));
    assert.equal(prefixed(signPack(fromHex(given.pack), key, given, () => fromHex(given.seed))), expect.blob, name);
  }
  for (const { name, given, expect } of cases.filter(({ given }) => given.excerpt)) {
    const rows = readExcerpt(decodeHeader(fromHex(given.header)), fromHex(given.excerpt));
    const contents = contentsOf(rows ?? []);
    // The signature covers the delay, which no reader shows.
    const pack = { count: rows?.length, indexes: contents.map(({ index }) => index), delayMs: expect.delayMs };
    assert.deepEqual({ valid: !!rows, ...(rows && { ...pack, ...columnsOf(contents) }) }, expect, name);
  }
});

test("the views of a table are merged as the vectors say", () => {
  const cases = casesOf("tables");
  assert.ok(cases.length > 15);
  for (const { name, given, expect } of cases) {
    const merge = new TableMerge(given.topicId.slice(2));
    for (const { do: what, relay, key, order = "", value, keyHash, firm } of given.steps) {
      const version = { order: order.slice(2, -4), index: parseInt(order.slice(-4), 16), deleted: !value, value };
      if (what === "record") merge.add(relay, new Map([[key, version]]));
      else if (what === "unwanted") merge.addUnwanted(relay, new Map([[key, version]]));
      else if (what === "erased") merge.erase(relay, keyHash.slice(2), order.slice(2));
      else merge[what](relay, firm);
    }
    const keys = [...new Set(given.steps.flatMap(({ key }) => key ?? []))].sort();
    const found = {
      values: Object.fromEntries([...merge.values].map(([key, { value }]) => [key, value])),
      erased: keys.filter((key) => merge.isErased(key)),
      overwritten: [...merge.overwritten].sort(),
    };
    assert.deepEqual(found, expect, name);
  }
});

test("a relay that replays an erased value is outvoted, and the key is disputed", () => {
  const [{ given }] = casesOf("tables").filter(({ name }) => name === "all have erased");
  const { keyHash, order } = given.steps.find((step) => step.do === "erased");
  const { key } = given.steps.find((step) => step.do === "record");
  const merge = new TableMerge(given.topicId.slice(2));
  merge.add(0, new Map([[key, { order: "0".repeat(136), index: 0, deleted: false }]]));
  const afterErasureAt = (relay) => {
    merge.erase(relay, keyHash.slice(2), order.slice(2));
    return [merge.isErased(key), merge.firstDisputed];
  };

  assert.deepEqual(afterErasureAt(1), [false, key]);
  assert.deepEqual(afterErasureAt(2), [true, key]);
  assert.deepEqual(afterErasureAt(0), [true, undefined]);
});

test("a topic's owner decides whose messages count", () => {
  const cases = casesOf("owners");
  assert.ok(cases.length > 40);
  for (const { name, given, expect } of cases) {
    let policy = new OwnerPolicy(given.namespaceId.slice(2), given.owner.slice(2));
    for (const page of given.pages) policy = policy.merged(page.map(fromHex), given.network);
    for (const node of (given.nodes ?? []).map(fromHex)) policy.nodes.take(toHex(native.sha3_256(node)), node);
    const counts = given.headers.map((each) => policy.counts(decodeHeader(fromHex(each))));
    assert.deepEqual({ version: policy.newest?.number ?? 0, decidable: !policy.obstacle, counts }, expect, name);
  }
});

test("each implementation of Ed25519 accepts exactly what relays accept", async () => {
  const { BASE, ZERO } = Point;
  const { n } = Point.CURVE();
  const bytesOf = (number) => Buffer.from(number.toString(16).padStart(64, "0"), "hex").reverse();
  const orderEight = Point.fromHex("c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a");
  const torsion = Array.from({ length: 8 }, (_, times) => orderEight.multiplyUnsafe(BigInt(times)));
  assert.ok(orderEight.isSmallOrder() && !torsion[4].equals(ZERO));
  /** Signs with the key aB + T and the nonce rB + U; the equation holds if kT + U is zero. */
  const signedWith = (a, T, r, U, hash) => {
    const [key, R] = [BASE.multiplyUnsafe(a).add(T).toBytes(), BASE.multiplyUnsafe(r).add(U).toBytes()];
    const digest = createHash("sha512").update(R).update(key).update(hash).digest();
    const k = BigInt(`0x${digest.reverse().toString("hex")}`) % n;
    const s = (r + k * a) % n;
    const signatureOf = (scalar) => Buffer.concat([R, bytesOf(scalar)]);
    return {
      key,
      signature: signatureOf(s),
      unreduced: signatureOf(s + n),
      holds: T.multiplyUnsafe(k).add(U).equals(ZERO),
    };
  };
  const verdicts = new Set();
  for (const [a, r] of [
    [7n, 5n],
    [0n, 5n],
    [7n, 0n],
  ]) {
    for (const [T, U] of torsion.flatMap((T) => torsion.map((U) => [T, U]))) {
      const hash = new Uint8Array(32).fill(1);
      const { key, signature, unreduced, holds } = signedWith(a, T, r, U, hash);
      const expected = holds && a > 0n && r > 0n;
      // The second is WebCrypto's. Node rejects points of small order itself, and the code for pages does not.
      for (const solves of [portable.solves, portable.solvesAsync, native.solves]) {
        assert.equal(await solves(signature, hash, key), solves === portable.solves ? holds : expected);
        if (holds) assert.equal(await solves(unreduced, hash, key), false);
      }
      assert.equal(verifyEd25519(signature, hash, key), expected);
      assert.equal(await verifyEd25519Async(signature, hash, key), expected);
      verdicts.add(`${a} ${r} ${holds}`);
    }
  }
  assert.equal(verdicts.size, 6);
});

test("pages and Node derive the same keys, signatures and hashes", () => {
  const [seed, hash] = [new Uint8Array(32).fill(3), new Uint8Array(32).fill(4)];
  const results = [portable, native].map(({ signerOf, sha256, sha3_256, shake128 }) =>
    [
      signerOf(seed).publicKey,
      signerOf(seed).sign(hash),
      sha3_256(seed.subarray(1)),
      sha256(seed),
      shake128(seed, 200),
    ].map(toHex),
  );
  assert.deepEqual(...results);
});

const encryption = casesOf("encryption");
const signedRecord = ({ payload, cell }) => ({ payload: fromHex(payload), options: fieldsOf(fromHex(cell)) });
const secretsOf = async ({ keyring, topic, readerSeed }) =>
  unlock(decodeKeyring(fromHex(keyring)), fromHex(topic), new SigningKey(fromHex(readerSeed)));

function outcomeOf(found) {
  // Only the header, which these cases lack, tells an unknown key from a damaged record.
  if (typeof found === "string") return { opens: false, reason: found === "unknown_key" ? "damaged" : found };
  return { opens: true, payload: prefixed(found.payload), attributes: Object.entries(found.options.attributes) };
}

test("a reader opens the valid encrypted records, and gives the reason for each other", async () => {
  const cases = encryption.filter(({ given }) => given.keyring && given.payload);
  assert.ok(cases.length > 30);
  for (const { name, given, expect } of cases) {
    if (expect.reason === "keyring") {
      await assert.rejects(secretsOf(given), PolicyError, name);
      continue;
    }
    const decryptor = new RecordDecryptor(await secretsOf(given));
    const [found] = await decryptor.decrypt(fromHex(given.sender), [signedRecord(given)]);
    assert.deepEqual({ ...outcomeOf(found), dataKey: expect.dataKey }, { dataKey: undefined, ...expect }, name);
  }
});

test("a data key opens its own record and no other", async () => {
  const cases = encryption.filter(({ given, expect }) => given.dataKey ?? expect.dataKey);
  assert.ok(cases.length > 10);
  for (const {
    name,
    given,
    expect: { dataKey = given.dataKey, ...expect },
  } of cases) {
    const context = Buffer.concat([fromHex(given.topic), fromHex(given.sender)]);
    assert.deepEqual(outcomeOf(await opened(fromHex(dataKey), context, signedRecord(given))), expect, name);
  }
});

test("a worker's error has the format of the vectors, and is cut between two letters to fit", async () => {
  const textOf = async (given, error) => {
    const data = Uint8Array.fromBase64(error.replace(/^encrypted:/, ""));
    const key = (await secretsOf(given)).byId.get(toHex(data.subarray(0, 8)));
    const info = Buffer.concat([Buffer.from("lux.error.v1"), fromHex(given.topic), fromHex(given.jobId)]);
    const text = key && (await hpkeDecrypt(key, info, data.subarray(8)));
    return text ? Buffer.from(text).toString() : null;
  };
  const cases = encryption.filter(({ given }) => given.error);
  for (const { name, given, expect } of cases) assert.equal(await textOf(given, given.error), expect.text, name);

  const [{ given }] = cases;
  const { publicKey } = decodeKeyring(fromHex(given.keyring));
  const error = await encryptError(publicKey, given.topic, given.jobId.slice(2), "é".repeat(200));
  assert.ok(error.length <= 200);
  assert.equal(await textOf(given, error), "é".repeat(42));
});

test("the AES-GCM of pages and that of Node agree", async () => {
  const [key, associated, text] = [Buffer.alloc(32, 1), Buffer.from("bound"), Buffer.from("order 7")];
  const data = await portable.gcmEncrypt(key, associated, text);
  assert.equal(toHex(await native.gcmEncrypt(key, associated, text)), toHex(data));
  for (const { gcmDecrypt } of [portable, native]) {
    assert.equal(toHex(await gcmDecrypt(key, associated, data)), toHex(text));
    assert.equal(await gcmDecrypt(key, Buffer.from("other"), data), undefined);
    assert.equal(await gcmDecrypt(key, associated, data.subarray(0, 5)), undefined);
  }
});
