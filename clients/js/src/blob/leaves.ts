/** What the hash trees of both formats share: salted leaves, and a reader for the part that an excerpt has. */

import { sha256Into } from "#primitives";

import { viewOf } from "../bytes.js";
import type { Row } from "./cell.js";

export const SEED_BYTES = 32;
export const SALT_BYTES = 16;
export const HASH_BYTES = 32;
const CELL_AT = SALT_BYTES + 4;

/** The records of a pack by index; undefined for one that is left out. */
export type Excerpt = readonly (Row | undefined)[];

/** What an excerpt shows, and the root of its pack's tree that follows from it. */
export interface PartialTree {
  readonly rows: Excerpt;
  readonly root: Uint8Array;
}

/** Most records are hashed in here, since allocating takes as long as hashing. */
const scratch = new Uint8Array(4096);
/** Its beginnings, by their length. */
const views = Array<Uint8Array | undefined>(scratch.length + 1).fill(undefined);

/** Returns the leaves of some rows one after another, as their salts are. */
export function leavesOf(rows: readonly Row[], salts: Uint8Array): Uint8Array {
  const leaves = new Uint8Array(HASH_BYTES * rows.length);
  rows.forEach(({ payload, cell }, index) => {
    const size = CELL_AT + cell.length + payload.length;
    const bytes = size > scratch.length ? new Uint8Array(size) : (views[size] ??= scratch.subarray(0, size));
    for (let at = 0; at < SALT_BYTES; at++) bytes[at] = salts[SALT_BYTES * index + at] ?? 0;
    for (let at = 0; at < 4; at++) bytes[SALT_BYTES + at] = cell.length >> (24 - 8 * at);
    if (cell.length) bytes.set(cell, CELL_AT);
    bytes.set(payload, CELL_AT + cell.length);
    sha256Into(bytes, leaves, HASH_BYTES * index);
  });
  return leaves;
}

/** Returns the level above some nodes, each of which has `fanOut` children or those that are left. */
export function parentsOf(nodes: Uint8Array, fanOut: number): Uint8Array {
  const step = fanOut * HASH_BYTES;
  const parents = new Uint8Array(HASH_BYTES * Math.ceil(nodes.length / step));
  for (let at = 0; at < nodes.length; at += step) sha256Into(nodes.subarray(at, at + step), parents, at / fanOut);
  return parents;
}

/** Throws a RangeError where the bytes end too early. */
export class ByteReader {
  #at = 0;

  constructor(private readonly data: Uint8Array) {}

  get left(): number {
    return this.data.length - this.#at;
  }

  take(size: number): Uint8Array {
    if (size > this.left) throw new RangeError("the excerpt is cut");
    return this.data.subarray(this.#at, (this.#at += size));
  }

  u16(): number {
    return viewOf(this.take(2)).getUint16(0);
  }

  u32(): number {
    return viewOf(this.take(4)).getUint32(0);
  }

  u64(): bigint {
    return viewOf(this.take(8)).getBigUint64(0);
  }
}
