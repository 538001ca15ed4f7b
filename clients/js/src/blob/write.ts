/** Turns what an application gives into records, and those into blobs. There is no I/O here. */

import { utf8 } from "../bytes.js";
import { ArgumentError } from "../errors.js";
import type { MessageOptions } from "../message-options.js";
import { EXPANDED_BYTES_MAX, EXPANSION_MAX } from "./body.js";
import { cellText, fieldsOf, NO_CELL, oldRow, type Row } from "./cell.js";
import { checkMessage, wrap } from "./envelope.js";
import { FIXED_BYTES, type PackFormat, packHead, packOf, RECORDS_MAX } from "./pack.js";
import { contentsOf } from "./read.js";
import type { Slab } from "./slab.js";
import { NUMBER_BYTES } from "./table.js";

/** A compressed pack aims at this share of its limit, since its size is known only afterwards. */
const AIM = 0.9;
/** Usual for text. */
const FIRST_RATIO = 4;
/** A lone record is worth a second signature if its compression saves this much. */
const SAVED_BYTES_MIN = 1024;

/** A record that is not in a blob yet. */
export interface Draft extends Row {
  readonly delayMs: number;
}

/** What the topic and the relay allow. */
export interface PackRules {
  readonly format: PackFormat;
  /** Only with format 2. */
  readonly compress: boolean;
  /** Of a pack with several records. */
  readonly bytesMax: number;
  /** What the sender's and the topic's rates allow at once. */
  readonly recordsMax?: number;
  /** What encryption will add to each record. */
  readonly overheadBytes?: number;
}

/** The blob of the first `count` of some records. */
export interface Cut {
  readonly blob: Uint8Array;
  readonly count: number;
  /** As a pack has them. */
  readonly rows?: readonly Row[];
}

function requirePayload(payload: unknown): void {
  if (typeof payload !== "string" && !(payload instanceof Uint8Array)) {
    throw new ArgumentError("a payload is a string or a Uint8Array");
  }
}

/** Checks the arguments of `send`, and copies them into a slab. */
export function draftOf(slab: Slab, given: Uint8Array | string, options?: MessageOptions): Draft {
  requirePayload(given);
  const payload = slab.copy(given);
  checkMessage(payload, options);
  if (!options) return { payload, cell: NO_CELL, delayMs: 0 };
  const cell = cellText(options);
  return { payload, cell: cell ? slab.copy(cell) : NO_CELL, delayMs: Math.ceil(options.delayMs ?? 0) };
}

/** Checks the arguments of `send`, and returns their blob, which has an envelope if it needs one or `always`. */
export function blobOf(given: Uint8Array | string, options?: MessageOptions, always = false): Uint8Array {
  requirePayload(given);
  const payload = typeof given === "string" ? utf8(given) : new Uint8Array(given);
  checkMessage(payload, options);
  return wrap(payload, options, always);
}

/** Returns the options that a record was sent with. */
export function optionsOf({ cell, delayMs }: Draft): MessageOptions {
  return delayMs ? { ...fieldsOf(cell), delayMs } : fieldsOf(cell);
}

/** Returns the blob that a record has as a message of its own. */
export function plainBlob(draft: Draft): Uint8Array {
  return wrap(draft.payload, optionsOf(draft));
}

/** Returns the records of a blob that a sender has made. */
export function draftsOf(blob: Uint8Array): Draft[] {
  const delayMs = packHead(blob)?.delayMs ?? 0;
  return contentsOf(blob).map(({ payload, options = {} }) => ({
    payload,
    cell: utf8(cellText(options)),
    delayMs: options.delayMs ?? delayMs,
  }));
}

/**
 * Cuts one lane's records into blobs. Only the compression tells how many fit a pack, so it remembers how well the last
 * one shrank, aims a little below the limit, and tries again with fewer records if it has missed.
 */
export class Packer {
  #ratio = FIRST_RATIO;

  /** Returns how many bytes of records fill a pack. */
  fullBytes({ format, compress, bytesMax }: PackRules): number {
    const room = bytesMax - FIXED_BYTES[format];
    return compress ? Math.max(room, Math.min(EXPANDED_BYTES_MAX, AIM * this.#ratio * room)) : room;
  }

  /** Returns a blob that begins with one of the records. Those that are not `mayJoin` have a message of their own. */
  cut<T extends Draft>(drafts: readonly T[], first: number, rules: PackRules, mayJoin: (draft: T) => boolean): Cut {
    const { format, compress, bytesMax, recordsMax = RECORDS_MAX } = rules;
    const head = drafts[first] as T;
    for (let countMax = Math.min(recordsMax, RECORDS_MAX); ;) {
      const [rows, size] = this.#fitting(drafts.slice(first, first + countMax), rules, mayJoin);
      const isLone = rows.length < 2;
      if (isLone && !(compress && size > SAVED_BYTES_MIN)) break;
      const blob = packOf(rows, format, compress, head.delayMs);
      // The padding of a small pack would mislead.
      if (2 * size >= bytesMax) this.#ratio = Math.min(EXPANSION_MAX, size / (blob.length - FIXED_BYTES[format]));
      if (isLone && blob.length + SAVED_BYTES_MIN >= head.payload.length) break;
      if (isLone || blob.length <= bytesMax) return { blob, count: rows.length, rows };
      countMax = Math.max(1, Math.floor(AIM * rows.length));
    }
    return { blob: plainBlob(head), count: 1 };
  }

  /** Returns the rows of the first records that can share a pack, and the size of their table. */
  #fitting<T extends Draft>(drafts: readonly T[], rules: PackRules, mayJoin: (draft: T) => boolean): [Row[], number] {
    const sizeMax = this.fullBytes(rules);
    const delayMs = rules.format === 1 ? 0 : drafts[0]?.delayMs;
    const rows: Row[] = [];
    let dataBytes = 0;
    let columns = 1;
    let size = 0;
    for (const draft of drafts) {
      const row = rules.format === 1 ? oldRow(draft) : draft;
      if (!row || draft.delayMs !== delayMs || !mayJoin(draft)) break;
      dataBytes += row.payload.length + row.cell.length + (rules.overheadBytes ?? 0);
      if (row.cell.length) columns = 2;
      const grown = dataBytes + NUMBER_BYTES * columns * (rows.length + 1);
      if (rows.length && grown > sizeMax) break;
      rows.push(row);
      size = grown;
    }
    return [rows, size];
  }
}
