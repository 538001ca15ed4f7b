/** Turns a blob or an excerpt into records. */

import { loadDecoder } from "#zstd";

import type { DecryptionError } from "../errors.js";
import type { MessageOptions } from "../message-options.js";
import { fieldsOf, type Row } from "./cell.js";
import { unwrap } from "./envelope.js";
import { excerptFormat } from "./excerpt.js";
import type { Excerpt } from "./leaves.js";
import { packHead, rowsOf } from "./pack.js";

/** What one call of `send` or `publish` has put into a signed message. */
export interface Content {
  readonly payload: Uint8Array;
  readonly options?: MessageOptions | undefined;
  /** Its place, if it is in a pack. */
  readonly index?: number;
  /** If it has been decrypted, the public key for which its sender had encrypted it. */
  readonly encryptedFor?: Uint8Array | undefined;
  /** Why it does not decrypt; the payload is then the one that was signed. */
  readonly failure?: DecryptionError;
}

/** Resolves once a blob or an excerpt from a relay may be read. A page loads its decoder only when it needs one. */
export async function readyToRead(data: Uint8Array): Promise<void> {
  if (packHead(data)?.body?.isCompressed ?? excerptFormat(data) === 2) await loadDecoder();
}

/** Returns the content of a blob that is not read as a pack. */
export function contentOf(blob: Uint8Array): Content {
  const [payload, options] = unwrap(blob);
  return { payload, options };
}

/** The payload is a copy, so that its `buffer` is this record's alone, as it is for a plain message. */
export function recordOf({ payload, cell }: Row, index: number): Content {
  return { payload: payload.slice(), options: fieldsOf(cell), index };
}

/** Returns the records of a blob or an excerpt in their order from an index, or the content of any other blob. */
export function contentsOf(source: Uint8Array | Excerpt, from = 0): Content[] {
  const rows = source instanceof Uint8Array ? rowsOf(source) : source;
  if (!rows) return [contentOf(source as Uint8Array)];
  const contents: Content[] = [];
  rows.forEach((row, index) => row && index >= from && contents.push(recordOf(row, index)));
  return contents;
}

/** Returns how many records a blob states or an excerpt has, without expanding anything. */
export function recordCount(source: Uint8Array | Excerpt): number {
  return source instanceof Uint8Array ? (packHead(source)?.count ?? 1) : source.length;
}
