/** How an encrypted payload and its key are recognised. It needs no cipher, so every page has it. */

import { startsWith, toHex, utf8 } from "../bytes.js";

export const MARKER = Uint8Array.of(0xff, ...utf8("luxenc1"));
/** What encryption adds to a record. */
export const OVERHEAD_BYTES = 148;
export const REQUEST_LINE = /^REQ1 ([0-9a-f]{32}) (\d{1,16})\n/;
const REQUEST = utf8("REQ1 ");
const LINE_BYTES_MAX = 55;
const ID_BYTES = 8;
/** Where a keyring has the count of its keys, and the size of each. */
const [COUNT_AT, WRAPPED_BYTES] = [33, 56];

/** Returns the length of a request's first line, which stays readable for its group; 0 for any other payload. */
export function lineBytes(payload: Uint8Array): number {
  if (!startsWith(payload, REQUEST)) return 0;
  return REQUEST_LINE.exec(String.fromCharCode(...payload.subarray(0, LINE_BYTES_MAX)))?.[0].length ?? 0;
}

/** Returns whether a payload begins as an encrypted one does. */
export function isEncrypted(payload: Uint8Array): boolean {
  const skipped = lineBytes(payload);
  return startsWith(skipped ? payload.subarray(skipped) : payload, MARKER);
}

/** Returns the id of the topic key of an encrypted payload, in hex. */
export function namedKey(payload: Uint8Array): string {
  const start = lineBytes(payload) + MARKER.length;
  return toHex(payload.subarray(start, start + ID_BYTES));
}

/** Returns the ids of a keyring's keys in hex, without checking it. */
export function keyIdsIn(keyring: Uint8Array): string[] {
  const [high = 0, low = 0] = keyring.subarray(COUNT_AT);
  const starts = Array.from({ length: 256 * high + low }, (_, n) => COUNT_AT + 2 + n * WRAPPED_BYTES);
  return starts.map((start) => toHex(keyring.subarray(start, start + ID_BYTES)));
}
