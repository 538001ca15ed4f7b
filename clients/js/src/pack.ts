/**
 * A pack: many records in the payload of one message, whose envelope has a flag for it.
 *
 *     marker ‖ count u16 ‖ columns u8 ‖ (count × columns) × end u32 ‖ data
 *
 * The first column has the payloads, and a second one each record's attributes, as an envelope ends with them.
 */

import { concat, equal, utf8, viewOf } from "./bytes.js";
import { blobOf, FLAGS_AT, isMarked, unwrap } from "./envelope.js";
import type { Attributes, MessageOptions } from "./message-options.js";

const MARKER = Uint8Array.of(0xff, ...utf8("lux.pack.1"), 0);
const ENDS_AT = MARKER.length + 3;
const PACK_FLAG = 2;
/** An envelope without flags, delay or id, up to its attributes. */
const BEFORE_ATTRIBUTES = blobOf("", {}, true).subarray(0, -1);
/** As long as a seed and an Ed25519 signature in base64, so that a pack has its size before it is signed. */
const UNSIGNED = "A".repeat(128);
const FIXED_BYTES = envelopeOf(UNSIGNED).length + ENDS_AT;
const NONE = new Uint8Array();
export const RECORDS_MAX = 4096;
/** The largest blob that gossip carries with its header. Each relay must ask its peers for a larger one. */
export const PACK_BYTES_MAX = 48 * 1024;

/** A record's payload, and its encoded attributes. */
export type Row = readonly [Uint8Array, Uint8Array];

/** Returns the id of a record from that of its pack, or that of the pack from the record's. */
export function recordId(id: string, index: number): string {
  return hex16(parseInt(id.slice(0, 4), 16) ^ (index + 1)) + id.slice(4);
}

export function hex16(number: number): string {
  return number.toString(16).padStart(4, "0");
}

export function attributesOf(cell: Uint8Array): Attributes {
  return (cell.length ? unwrap(concat(BEFORE_ATTRIBUTES, cell))[1]?.attributes : undefined) ?? {};
}

/** Returns the envelope of a pack that has this seed and second signature. */
export function envelopeOf(signature: string): Uint8Array {
  const envelope = blobOf("", { attributes: { "luxrelay.records": signature } });
  envelope[FLAGS_AT] = PACK_FLAG;
  return envelope;
}

/** Returns the blob of some records, which `signPack` completes. */
export function packOf(rows: readonly Row[]): Uint8Array {
  const cells = rows.map((row) => row[0]);
  if (rows.some((row) => row[1].length)) cells.push(...rows.map((row) => row[1]));
  const dataAt = FIXED_BYTES + 4 * cells.length;
  const blob = new Uint8Array(cells.reduce((size, cell) => size + cell.length, dataAt));
  const view = viewOf(blob);
  blob.set(concat(envelopeOf(UNSIGNED), MARKER));
  view.setUint16(FIXED_BYTES - 3, rows.length);
  view.setUint8(FIXED_BYTES - 1, cells.length / rows.length);
  let end = 0;
  cells.forEach((cell, index) => {
    blob.set(cell, dataAt + end);
    view.setUint32(FIXED_BYTES + 4 * index, (end += cell.length));
  });
  return blob;
}

/** Returns the records of a blob; undefined unless it is a well-formed pack. */
export function rowsOf(blob: Uint8Array): Row[] | undefined {
  if (!((blob[FLAGS_AT] ?? 0) & PACK_FLAG)) return undefined;
  const [payload, envelope] = unwrap(blob);
  if (!envelope || payload.length < ENDS_AT || !equal(payload.subarray(0, MARKER.length), MARKER)) return undefined;
  const view = viewOf(payload);
  const [count, columns] = [view.getUint16(MARKER.length), view.getUint8(ENDS_AT - 1)];
  const dataAt = ENDS_AT + 4 * count * columns;
  if (!count || count > RECORDS_MAX || !columns || columns > 2 || dataAt > payload.length) return undefined;
  const cells: Uint8Array[] = [];
  let start = dataAt;
  for (let at = ENDS_AT; at < dataAt; at += 4) {
    const end = dataAt + view.getUint32(at);
    if (end < start) return undefined;
    cells.push(payload.subarray(start, (start = end)));
  }
  if (start !== payload.length) return undefined;
  return cells.slice(0, count).map((cell, index) => [cell, cells[count + index] ?? NONE]);
}

/** Returns a queued blob as a record; undefined if it has an id or a delay, or is a pack of several. */
export function rowOf(blob: Uint8Array): Row | undefined {
  if (!isMarked(blob)) return [blob, NONE];
  const { length } = BEFORE_ATTRIBUTES;
  if (!equal(blob.subarray(0, length), BEFORE_ATTRIBUTES)) {
    const rows = rowsOf(blob);
    return rows?.[1] ? undefined : rows?.[0];
  }
  const [payload] = unwrap(blob);
  return [payload, blob[length] ? blob.subarray(length, blob.length - payload.length) : NONE];
}

/** Returns how many of the rows from an index fit into one pack; one at least. */
export function fitting(rows: readonly Row[], first: number, bytesMax: number): number {
  let [count, bytes, columns] = [0, FIXED_BYTES, 1];
  for (const [payload, attributes] of rows.slice(first, first + RECORDS_MAX)) {
    bytes += payload.length + attributes.length;
    if (attributes.length) columns = 2;
    if (count && bytes + 4 * columns * (count + 1) > bytesMax) break;
    count++;
  }
  return count;
}

/** Returns the payload and the options of each call that has made a blob. */
export function callsOf(blob: Uint8Array): [Uint8Array, MessageOptions?][] {
  const calls = rowsOf(blob)?.map(([payload, cell]): [Uint8Array, MessageOptions] => [
    payload,
    cell.length ? { attributes: attributesOf(cell) } : {},
  ]);
  return calls ?? [unwrap(blob)];
}
