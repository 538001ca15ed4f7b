/**
 * The second signature of a pack, and excerpts, which prove some of its records alone. There is no I/O here.
 *
 * The signature covers a hash tree of the salted records, with up to 64 branches of up to 64 leaves. An excerpt has
 * the records that it shows, and hashes in place of the others. docs/reference/wire-formats.md has the formats.
 */

import { sha256, sha3_256, shake128 } from "#primitives";

import { concat, equal, fromHex, utf8, viewOf } from "./bytes.js";
import type { Header } from "./header.js";
import type { SigningKey } from "./key.js";
import { envelopeOf, packOf, RECORDS_MAX, type Row } from "./pack.js";
import { verifySignature } from "./schemes.js";

const MARKER = Uint8Array.of(0xff, ...utf8("lux.excerpt.1"), 0);
const SALT_BYTES = 16;
const HASH_BYTES = 32;
const FAN_OUT = 64;

/** The records of a pack by index; undefined for one that is left out. */
export type Excerpt = readonly (Row | undefined)[];

type Place = Pick<Header, "namespaceId" | "seq" | "timestamp">;

/** Most records are hashed in here, since allocating takes as long as hashing. */
const scratch = new Uint8Array(4096);

function leafOf(salt: Uint8Array, [payload, cell]: Row): Uint8Array {
  const size = SALT_BYTES + 4 + cell.length + payload.length;
  const bytes = size > scratch.length ? new Uint8Array(size) : scratch.subarray(0, size);
  bytes.set(salt);
  for (let at = 0; at < 4; at++) bytes[SALT_BYTES + at] = cell.length >> (24 - 8 * at);
  bytes.set(cell, SALT_BYTES + 4);
  bytes.set(payload, size - payload.length);
  return sha256(bytes);
}

/** Returns what the second signature signs. `branchOf` is given each branch's first index and size, in order. */
function signedHash(
  { namespaceId, seq, timestamp }: Place,
  blobLen: number,
  count: number,
  branchOf: (first: number, size: number) => Uint8Array,
): Uint8Array {
  const branches = [];
  for (let first = 0; first < count; first += FAN_OUT) branches.push(branchOf(first, Math.min(FAN_OUT, count - first)));
  const numbers = new Uint8Array(22);
  const view = viewOf(numbers);
  view.setBigUint64(0, BigInt(seq));
  view.setBigUint64(8, BigInt(timestamp));
  view.setUint32(16, blobLen);
  view.setUint16(20, count);
  return sha3_256(concat(utf8("luxrelay/records/1"), fromHex(namespaceId), numbers, sha256(concat(...branches))));
}

/** Returns the blob of some records for one header. The seed is 32 random bytes that no other pack has. */
export function signPack(rows: readonly Row[], key: SigningKey, place: Place, seed: Uint8Array): Uint8Array {
  const blob = packOf(rows);
  const salts = shake128(seed, SALT_BYTES * rows.length);
  const hash = signedHash(place, blob.length, rows.length, (first, size) => {
    const leaves = rows.slice(first, first + size).map((row, offset) => {
      const at = SALT_BYTES * (first + offset);
      return leafOf(salts.subarray(at, at + SALT_BYTES), row);
    });
    return sha256(concat(...leaves));
  });
  blob.set(envelopeOf(concat(seed, key.sign(hash)).toBase64()));
  return blob;
}

/** Returns the records of an excerpt; undefined if it is malformed, or the sender has not signed it for the header. */
export function readExcerpt(header: Header, data: Uint8Array): Excerpt | undefined {
  const rows: (Row | undefined)[] = [];
  let at = 0;
  const take = (size: number): Uint8Array => {
    if (at + size > data.length) throw new RangeError();
    return data.subarray(at, (at += size));
  };
  const readLeaf = (isShown: boolean): Uint8Array => {
    if (!isShown) {
      rows.push(undefined);
      return take(HASH_BYTES);
    }
    const salt = take(SALT_BYTES);
    const lengths = viewOf(take(8));
    const cell = take(lengths.getUint32(0));
    const row = [take(lengths.getUint32(4)), cell] as const;
    rows.push(row);
    return leafOf(salt, row);
  };
  const readBranch = (_: number, size: number): Uint8Array => {
    const shown = viewOf(take(8)).getBigUint64(0);
    if (shown >> BigInt(size)) throw new RangeError();
    if (shown)
      return sha256(concat(...Array.from({ length: size }, (_, bit) => readLeaf(!!((shown >> BigInt(bit)) & 1n)))));
    rows.push(...Array<undefined>(size));
    return take(HASH_BYTES);
  };
  try {
    const isExcerpt = equal(take(MARKER.length), MARKER);
    const count = viewOf(take(2)).getUint16(0);
    if (!isExcerpt || !count || count > RECORDS_MAX) return undefined;
    const signature = take(header.signature.length);
    const hash = signedHash(header, header.blobLen, count, readBranch);
    return at === data.length && verifySignature(signature, hash, header.senderPubKey) ? rows : undefined;
  } catch {
    return undefined; // it is cut, or shows a record beyond its count
  }
}
