/**
 * The body of a pack or an excerpt of format 2: a table, perhaps compressed.
 *
 *     body: columns u8 ‖ size u32 ‖ frameLen u32 ‖ (table, or a zstd frame of it and padding)
 *
 * The expansion is bounded before anything is expanded, so a limit on the bytes of blobs is also one on memory.
 * A header shows the length of its blob even after an erasure, so padding rounds that of a compressed pack.
 */

import { compress, expand } from "#zstd";

import { concat, viewOf } from "../bytes.js";
import type { Row } from "./cell.js";
import { decodeTable, encodeTable, NUMBER_BYTES } from "./table.js";

export const EXPANDED_BYTES_MAX = 1024 * 1024;
export const EXPANSION_MAX = 16;
export const BODY_HEAD_BYTES = 9;
const PADDING_BYTES_MIN = 256;

/** Whether this platform has an encoder; pages have none. */
export const CAN_COMPRESS = !!compress;

export interface Body {
  readonly columns: number;
  /** Of the table. */
  readonly size: number;
  readonly isCompressed: boolean;
  /** The table, or its frame. */
  readonly stored: Uint8Array;
}

/** Returns the body of a pack; it is compressed only if that makes it smaller. */
export function encodeBody(rows: readonly Row[], mayCompress: boolean): Uint8Array {
  const [table, columns] = encodeTable(rows, "lengths");
  const head = new Uint8Array(BODY_HEAD_BYTES);
  const view = viewOf(head);
  view.setUint8(0, columns);
  view.setUint32(1, table.length);
  const isWorthTrying = mayCompress && table.length > PADDING_BYTES_MIN && table.length <= EXPANDED_BYTES_MAX;
  const frame = isWorthTrying ? compress?.(table) : undefined;
  const storedBytes = frame ? padded(frame.length, table.length) : Infinity;
  if (!frame || storedBytes >= table.length) return concat(head, table);
  view.setUint32(5, frame.length);
  return concat(head, frame, new Uint8Array(storedBytes - frame.length));
}

function padded(frameBytes: number, size: number): number {
  const least = Math.max(frameBytes, Math.ceil(size / EXPANSION_MAX));
  const step = Math.max(PADDING_BYTES_MIN, 2 ** (31 - Math.clz32(least)) / 16);
  return Math.ceil(least / step) * step;
}

/**
 * Reads a body without expanding it; undefined if its numbers break a rule.
 * That of an excerpt has no padding, and is bounded by the `blobLen` of its pack.
 */
export function readBody(data: Uint8Array, count: number, blobLen?: number): Body | undefined {
  if (data.length < BODY_HEAD_BYTES) return undefined;
  const view = viewOf(data);
  const columns = view.getUint8(0);
  const size = view.getUint32(1);
  const frameBytes = view.getUint32(5);
  const stored = data.subarray(BODY_HEAD_BYTES);
  if (!columns || columns > 2 || size < NUMBER_BYTES * count * columns) return undefined;
  if (size > EXPANSION_MAX * (blobLen ?? stored.length)) return undefined;
  if (!frameBytes) return size === stored.length ? { columns, size, isCompressed: false, stored } : undefined;
  const fits = blobLen === undefined ? frameBytes <= stored.length : frameBytes === stored.length;
  if (!fits || size > EXPANDED_BYTES_MAX) return undefined;
  return { columns, size, isCompressed: true, stored: stored.subarray(0, frameBytes) };
}

/** Returns the rows of a body; undefined unless it is well-formed. */
export function rowsOfBody({ columns, size, isCompressed, stored }: Body, count: number): Row[] | undefined {
  const table = isCompressed ? expand(stored, size) : stored;
  return table && decodeTable(table, count, columns, "lengths");
}
