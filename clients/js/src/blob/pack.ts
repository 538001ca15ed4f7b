/**
 * A pack: many records in the payload of one message, whose envelope has a flag for it.
 *
 *     format 1: marker ‖ count u16 ‖ columns u8 ‖ table
 *     format 2: marker ‖ count u16 ‖ body
 *
 * Whatever breaks a rule is a plain payload.
 */

import { concat, startsWith, utf8, viewOf } from "../bytes.js";
import { type Body, BODY_HEAD_BYTES, encodeBody, readBody, rowsOfBody } from "./body.js";
import type { Row } from "./cell.js";
import { encodeEnvelope, FLAGS_AT, unwrap } from "./envelope.js";
import { decodeTable, encodeTable } from "./table.js";

export type PackFormat = 1 | 2;

const markerOf = (format: PackFormat): Uint8Array => Uint8Array.of(0xff, ...utf8(`lux.pack.${format}`), 0);
const MARKERS = { 1: markerOf(1), 2: markerOf(2) };
const COUNT_AT = MARKERS[1].length;
const BODY_AT = COUNT_AT + 2;
const PACK_FLAG = 2;
/** As long as a seed and an Ed25519 signature in base64, so that a pack has its size before it is signed. */
const UNSIGNED = "A".repeat(128);
const ENVELOPE_BYTES = packEnvelope().length;
/** What a pack takes besides its table. */
export const FIXED_BYTES = { 1: ENVELOPE_BYTES + BODY_AT + 1, 2: ENVELOPE_BYTES + BODY_AT + BODY_HEAD_BYTES };
export const RECORDS_MAX = 4096;
/** The largest blob that gossip carries with its header. Each relay must ask its peers for a larger one. */
export const PACK_BYTES_MAX = 48 * 1024;

/** What a pack says of itself; nothing is expanded to read it. */
export interface PackHead {
  readonly format: PackFormat;
  readonly count: number;
  /** Of all its records. */
  readonly delayMs: number;
  /** What follows the envelope. */
  readonly payload: Uint8Array;
  /** Of format 2. */
  readonly body?: Body;
}

/** Returns the id of a record from that of its pack, or that of the pack from the record's. */
export function recordId(id: string, index: number): string {
  return hex16(parseInt(id.slice(0, 4), 16) ^ (index + 1)) + id.slice(4);
}

export function hex16(number: number): string {
  return number.toString(16).padStart(4, "0");
}

/** Returns the envelope of a pack that has this seed and second signature. */
export function packEnvelope(delayMs = 0, signature = UNSIGNED): Uint8Array {
  const envelope = encodeEnvelope({ attributes: { "luxrelay.records": signature }, delayMs });
  envelope[FLAGS_AT] = PACK_FLAG;
  return envelope;
}

/** Returns the blob of some rows, which `signPack` completes. Only format 2 is compressed or delayed. */
export function packOf(rows: readonly Row[], format: PackFormat, compress = false, delayMs = 0): Uint8Array {
  const count = Uint8Array.of(rows.length >> 8, rows.length);
  if (format === 2) return concat(packEnvelope(delayMs), MARKERS[2], count, encodeBody(rows, compress));
  const [table, columns] = encodeTable(rows, "ends");
  return concat(packEnvelope(), MARKERS[1], count, Uint8Array.of(columns), table);
}

/** Returns undefined unless a blob begins as a pack. */
export function packHead(blob: Uint8Array): PackHead | undefined {
  if (!((blob[FLAGS_AT] ?? 0) & PACK_FLAG)) return undefined;
  const [payload, envelope] = unwrap(blob);
  if (!envelope || payload.length <= BODY_AT) return undefined;
  const count = viewOf(payload).getUint16(COUNT_AT);
  if (!count || count > RECORDS_MAX) return undefined;
  if (startsWith(payload, MARKERS[1])) return { format: 1, count, delayMs: 0, payload };
  const body = startsWith(payload, MARKERS[2]) ? readBody(payload.subarray(BODY_AT), count) : undefined;
  return body && { format: 2, count, delayMs: envelope.delayMs ?? 0, payload, body };
}

/** Returns the records of a blob; undefined unless it is a well-formed pack. */
export function rowsOf(blob: Uint8Array): Row[] | undefined {
  const head = packHead(blob);
  if (!head) return undefined;
  const { count, payload, body } = head;
  if (body) return rowsOfBody(body, count);
  const columns = payload[BODY_AT];
  return columns === 1 || columns === 2
    ? decodeTable(payload.subarray(BODY_AT + 1), count, columns, "ends")
    : undefined;
}
