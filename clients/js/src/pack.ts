/**
 * A pack: many records in the payload of one message, whose envelope has a flag for it.
 *
 *     marker ‖ count u16 ‖ columns u8 ‖ (count × columns) × end u32 ‖ data
 *
 * The first column has the payloads, and a second one each record's attributes, as an envelope ends with them.
 */

import { concat, equal, utf8, viewOf } from "./bytes.js";
import { blobOf, FLAGS_AT, unwrap } from "./envelope.js";
import { ArgumentError } from "./errors.js";
import { PAYLOAD_BYTES_MAX } from "./header.js";
import type { Attributes, MessageOptions } from "./message-options.js";

const MARKER = Uint8Array.of(0xff, ...utf8("lux.pack.1"), 0);
const ENDS_AT = MARKER.length + 3;
const PACK_FLAG = 2;
const EMPTY_ENVELOPE = blobOf("", {}, true);
const BEFORE_ATTRIBUTES = EMPTY_ENVELOPE.subarray(0, -1);
const NONE = new Uint8Array();
const RECORDS_MAX = 4096;
/** The largest blob that gossip carries with its header. Each relay must ask its peers for a larger one. */
export const PACK_BYTES_MAX = 48 * 1024;

/** A record's payload, and its encoded attributes. */
export type Row = readonly [Uint8Array, Uint8Array];

export function attributesOf(cell: Uint8Array): Attributes {
  return (cell.length ? unwrap(concat(BEFORE_ATTRIBUTES, cell))[1]?.attributes : undefined) ?? {};
}

/** Returns the blob of some records. */
export function packOf(rows: readonly Row[]): Uint8Array {
  const cells = rows.map(([payload]) => payload);
  if (rows.some(([, attributes]) => attributes.length)) cells.push(...rows.map(([, attributes]) => attributes));
  const table = viewOf(new Uint8Array(3 + 4 * cells.length));
  table.setUint16(0, rows.length);
  table.setUint8(2, cells.length / rows.length);
  let end = 0;
  for (const [index, { length }] of cells.entries()) table.setUint32(3 + 4 * index, (end += length));
  const blob = concat(EMPTY_ENVELOPE, MARKER, new Uint8Array(table.buffer), ...cells);
  blob[FLAGS_AT] = PACK_FLAG;
  return blob;
}

/** Returns the pack of one record. A queue keeps records so. */
export function lonePack(payload: Uint8Array | string, attributes?: Attributes): Uint8Array {
  if (typeof payload !== "string" && !(payload instanceof Uint8Array)) return blobOf(payload); // which says why not
  const cell = attributes === undefined ? NONE : blobOf("", { attributes }).subarray(BEFORE_ATTRIBUTES.length);
  const blob = packOf([[typeof payload === "string" ? utf8(payload) : payload, cell]]);
  if (blob.length > PAYLOAD_BYTES_MAX) throw new ArgumentError(`a pack of ${blob.length} bytes exceeds 2 MiB`);
  return blob;
}

/** Returns the records of a blob; undefined unless it is a well-formed pack. */
export function rowsOf(blob: Uint8Array): Row[] | undefined {
  if (!((blob[FLAGS_AT] ?? 0) & PACK_FLAG)) return undefined;
  // Its own senders write the shortest envelope, which needs no parsing.
  const isShortest = EMPTY_ENVELOPE.every((byte, index) => index === FLAGS_AT || blob[index] === byte);
  const [payload, envelope] = isShortest ? [blob.subarray(EMPTY_ENVELOPE.length), {}] : unwrap(blob);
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

/** Returns how many of the rows from an index fit into one pack; one at least. */
export function fitting(rows: readonly Row[], first: number, bytesMax: number): number {
  let [count, bytes, columns] = [0, EMPTY_ENVELOPE.length + ENDS_AT, 1];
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
