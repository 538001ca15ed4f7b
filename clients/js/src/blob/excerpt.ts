/**
 * The second signature of a pack, and excerpts, which prove some of its records alone. There is no I/O here.
 *
 *     signed: SHA3-256(tag ‖ lane ‖ seq u64 ‖ timestamp u64 ‖ blobLen u32 ‖ shape ‖ root)
 *     shape: count u16, and in format 2 also delayMs u64
 *     excerpt: marker ‖ shape ‖ signature ‖ part of the tree
 *
 * The root is that of a hash tree of the salted records. An excerpt has the records that it shows, and hashes in place
 * of the others. docs/reference/wire-formats.md has the formats.
 */

import { sha3_256 } from "#primitives";

import { concat, fromHex, startsWith, utf8, viewOf } from "../bytes.js";
import type { Header } from "../header.js";
import type { SigningKey } from "../key.js";
import { verifySignature } from "../schemes.js";
import type { Row } from "./cell.js";
import { DELAY_MS_MAX } from "./envelope.js";
import { ByteReader, type Excerpt } from "./leaves.js";
import { narrowRoot, readNarrowTree } from "./narrow-tree.js";
import { packEnvelope, type PackFormat, packHead, type PackHead, RECORDS_MAX, rowsOf } from "./pack.js";
import { readWideTree, wideRoot } from "./wide-tree.js";

const markerOf = (format: PackFormat): Uint8Array => Uint8Array.of(0xff, ...utf8(`lux.excerpt.${format}`), 0);
const MARKERS = { 1: markerOf(1), 2: markerOf(2) };

type Place = Pick<Header, "namespaceId" | "seq" | "timestamp">;
type Shape = Pick<PackHead, "format" | "count" | "delayMs">;

function signedHash(place: Place, blobLen: number, { format, count, delayMs }: Shape, root: Uint8Array): Uint8Array {
  const numbers = new Uint8Array(format === 1 ? 22 : 30);
  const view = viewOf(numbers);
  view.setBigUint64(0, BigInt(place.seq));
  view.setBigUint64(8, BigInt(place.timestamp));
  view.setUint32(16, blobLen);
  view.setUint16(20, count);
  if (format === 2) view.setBigUint64(22, BigInt(delayMs));
  return sha3_256(concat(utf8(`luxrelay/records/${format}`), fromHex(place.namespaceId), numbers, root));
}

/**
 * Returns a pack with a second signature for one header, and any other blob as it is.
 * `drawSeed` returns 32 random bytes that no other pack has. With its `rows`, a pack need not be unpacked.
 */
export function signPack(
  blob: Uint8Array,
  key: SigningKey,
  place: Place,
  drawSeed: () => Uint8Array,
  rows: readonly Row[] | undefined = rowsOf(blob),
): Uint8Array {
  const head = rows && packHead(blob);
  if (!head) return blob;
  const { format, delayMs, payload } = head;
  const seed = drawSeed();
  const root = format === 1 ? wideRoot(rows, seed) : narrowRoot(rows, seed);
  const signature = key.sign(signedHash(place, packEnvelope().length + payload.length, head, root));
  return concat(packEnvelope(delayMs, concat(seed, signature).toBase64()), payload);
}

/** Returns the format of an excerpt; undefined if it is none. */
export function excerptFormat(data: Uint8Array): PackFormat | undefined {
  return ([1, 2] as const).find((format) => startsWith(data, MARKERS[format]));
}

/** Returns the records of an excerpt; undefined if it is malformed, or the sender has not signed it for the header. */
export function readExcerpt(header: Header, data: Uint8Array): Excerpt | undefined {
  const format = excerptFormat(data);
  if (!format) return undefined;
  const reader = new ByteReader(data.subarray(MARKERS[format].length));
  try {
    const count = reader.u16();
    const delayMs = format === 1 ? 0 : Number(reader.u64());
    if (!count || count > RECORDS_MAX || delayMs > DELAY_MS_MAX) return undefined;
    const signature = reader.take(header.signature.length);
    const { rows, root } = format === 1 ? readWideTree(reader, count) : readNarrowTree(reader, count, header.blobLen);
    const hash = signedHash(header, header.blobLen, { format, count, delayMs }, root);
    return verifySignature(signature, hash, header.senderPubKey) ? rows : undefined;
  } catch {
    return undefined;
  }
}
