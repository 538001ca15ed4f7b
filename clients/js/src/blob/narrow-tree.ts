/**
 * The hash tree of format 2, in which a node has four children, so that one record has a short proof.
 *
 * The salts come from a tree of seeds with sixteen children each. An excerpt has a seed for each subtree that it shows
 * whole, and a hash for each of which it shows nothing:
 *
 *     ranges u16 ‖ ranges × (first u16 ‖ end u16) ‖ seeds ‖ hashes ‖ body
 */

import { sha256, shake128 } from "#primitives";

import { concat } from "../bytes.js";
import { readBody, rowsOfBody } from "./body.js";
import type { Row } from "./cell.js";
import {
  type ByteReader,
  HASH_BYTES,
  leavesOf,
  parentsOf,
  type PartialTree,
  SALT_BYTES,
  SEED_BYTES,
} from "./leaves.js";

const HASH_FAN_OUT = 4;
const SEED_FAN_OUT = 16;
/** The records that a pack's own seed covers. */
const SEED_SPAN = SEED_FAN_OUT ** 3;

/** A subtree: its first index, and how many records it has room for. */
interface Subtree {
  readonly first: number;
  readonly span: number;
}

export function narrowRoot(rows: readonly Row[], seed: Uint8Array): Uint8Array {
  return rootOf(leavesOf(rows, saltsOf(seed, SEED_SPAN, rows.length)));
}

function rootOf(nodes: Uint8Array): Uint8Array {
  return nodes.length > HASH_BYTES ? rootOf(parentsOf(nodes, HASH_FAN_OUT)) : nodes;
}

/** Returns the first `count` salts below a seed, one after another. */
function saltsOf(seed: Uint8Array, span: number, count: number): Uint8Array {
  if (span === 1) return seed;
  const childSpan = span / SEED_FAN_OUT;
  const children = shake128(seed, SALT_BYTES * Math.ceil(count / childSpan));
  if (childSpan === 1) return children;
  const salts = new Uint8Array(SALT_BYTES * count);
  for (let first = 0, at = 0; first < count; first += childSpan, at += SALT_BYTES) {
    const child = children.subarray(at, at + SALT_BYTES);
    salts.set(saltsOf(child, childSpan, Math.min(childSpan, count - first)), SALT_BYTES * first);
  }
  return salts;
}

/** Yields from left to right the highest subtrees that lie between each two bounds. */
function* highest(bounds: readonly number[], count: number, fanOut: number, spanMax: number): Generator<Subtree> {
  for (let at = 0; at < bounds.length; at += 2) {
    const end = bounds[at + 1] ?? 0;
    for (let first = bounds[at] ?? 0; first < end;) {
      let span = spanMax;
      while (first % span || Math.min(first + span, count) > end) span /= fanOut;
      yield { first, span };
      first += span;
    }
  }
}

/** Throws a RangeError if it is malformed. */
export function readNarrowTree(reader: ByteReader, count: number, blobLen: number): PartialTree {
  const bounds = Array.from({ length: 2 * reader.u16() }, () => reader.u16());
  if (bounds.some((bound, at) => bound > count || bound <= (bounds[at - 1] ?? -1))) {
    throw new RangeError("the ranges of records are out of order");
  }
  const indexes: number[] = [];
  const salts = new Uint8Array(SALT_BYTES * count);
  for (const { first, span } of highest(bounds, count, SEED_FAN_OUT, SEED_SPAN)) {
    const size = Math.min(span, count - first);
    const seed = reader.take(span === SEED_SPAN ? SEED_BYTES : SALT_BYTES);
    salts.set(saltsOf(seed, span, size), SALT_BYTES * indexes.length);
    for (let offset = 0; offset < size; offset++) indexes.push(first + offset);
  }
  let rootSpan = 1;
  while (rootSpan < count) rootSpan *= HASH_FAN_OUT;
  /** By their first index: the subtrees that are left out, and the leaves of the shown records. */
  const known = new Map<number, { span: number; hash: Uint8Array }>();
  for (const { first, span } of highest([0, ...bounds, count], count, HASH_FAN_OUT, rootSpan)) {
    known.set(first, { span, hash: reader.take(HASH_BYTES) });
  }
  const body = readBody(reader.take(reader.left), indexes.length, blobLen);
  const shown = body && rowsOfBody(body, indexes.length);
  if (!shown) throw new RangeError("the records are malformed");

  const rows = Array<Row | undefined>(count).fill(undefined);
  const leaves = leavesOf(shown, salts);
  indexes.forEach((index, at) => {
    rows[index] = shown[at];
    known.set(index, { span: 1, hash: leaves.subarray(HASH_BYTES * at, HASH_BYTES * (at + 1)) });
  });
  const hashOf = (first: number, span: number): Uint8Array => {
    const node = known.get(first);
    if (node?.span === span) return node.hash;
    const childSpan = span / HASH_FAN_OUT;
    const length = Math.ceil(Math.min(span, count - first) / childSpan);
    return sha256(concat(...Array.from({ length }, (_, child) => hashOf(first + child * childSpan, childSpan))));
  };
  return { rows, root: hashOf(0, rootSpan) };
}
