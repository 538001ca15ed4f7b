/** The hash tree of format 1: up to 64 branches of up to 64 leaves. An excerpt has each shown record's salt. */

import { sha256, shake128 } from "#primitives";

import { concat } from "../bytes.js";
import type { Row } from "./cell.js";
import { type ByteReader, HASH_BYTES, leavesOf, parentsOf, type PartialTree, SALT_BYTES } from "./leaves.js";

const FAN_OUT = 64;

export function wideRoot(rows: readonly Row[], seed: Uint8Array): Uint8Array {
  return sha256(parentsOf(leavesOf(rows, shake128(seed, SALT_BYTES * rows.length)), FAN_OUT));
}

/** Throws a RangeError if it is malformed. */
export function readWideTree(reader: ByteReader, count: number): PartialTree {
  const rows = Array<Row | undefined>(count).fill(undefined);
  const readLeaf = (index: number): Uint8Array => {
    const salt = reader.take(SALT_BYTES);
    const cellBytes = reader.u32();
    const payloadBytes = reader.u32();
    const row = { cell: reader.take(cellBytes), payload: reader.take(payloadBytes) };
    rows[index] = row;
    return leavesOf([row], salt);
  };
  const branches = [];
  for (let first = 0; first < count; first += FAN_OUT) {
    const length = Math.min(FAN_OUT, count - first);
    const shown = reader.u64();
    if (shown >> BigInt(length)) throw new RangeError("the excerpt shows a record beyond its count");
    const leafAt = (_: unknown, bit: number): Uint8Array =>
      (shown >> BigInt(bit)) & 1n ? readLeaf(first + bit) : reader.take(HASH_BYTES);
    branches.push(shown ? sha256(concat(...Array.from({ length }, leafAt))) : reader.take(HASH_BYTES));
  }
  if (reader.left) throw new RangeError("bytes follow the excerpt");
  return { rows, root: sha256(concat(...branches)) };
}
