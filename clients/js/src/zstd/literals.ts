/** The literals of a compressed block, and their Huffman trees (RFC 8878, 3.1.1.3.1 and 4.2). */

import { bitLength, bitsAt, type Bytes, check, Stream } from "./bits.js";
import { firstState, nextState, readFseTable, symbolOf } from "./fse.js";

const [RAW, REPEATED, COMPRESSED] = [0, 1, 2];
const CODE_BITS_MAX = 11;
const WEIGHTS_MAX = 255;
const WEIGHTS_ACCURACY_MAX = 6;
/** From this first byte on, a tree lists its weights in four bits each. */
const DIRECT = 128;

/** For each value of the next bits, a byte and above it the length of its code. */
type Tree = Uint16Array;

/** Reads the literals of the blocks of one frame; a block may use the tree of an earlier one. */
export class Literals {
  #tree: Tree | undefined;

  read(block: Bytes, sizeMax: number): Uint8Array {
    const first = block.number(1);
    const kind = first & 3;
    const form = (first >> 2) & 3;
    if (kind === RAW || kind === REPEATED) {
      const size = form & 1 ? (first >> 4) + 16 * block.number((form + 1) / 2) : first >> 3;
      check(size <= sizeMax);
      return kind === RAW ? block.array(size) : new Uint8Array(size).fill(block.number(1));
    }
    const moreBytes = Math.max(2, form + 1);
    const sizes = (first >> 4) + 16 * block.number(moreBytes);
    const sizeRange = 1 << (4 * moreBytes + 2);
    const size = sizes % sizeRange;
    check(size >= (form ? 6 : 1) && size <= sizeMax);
    const data = block.part(Math.floor(sizes / sizeRange));
    if (kind === COMPRESSED) this.#tree = treeOf(readWeights(data));
    check(this.#tree);

    const lengths = form ? [data.number(2), data.number(2), data.number(2)] : [];
    const streams = [...lengths.map((bytes) => data.part(bytes)), data];
    const share = Math.ceil(size / streams.length);
    const literals = new Uint8Array(size);
    for (const [index, stream] of streams.entries()) {
      decode(new Stream(stream), this.#tree, literals.subarray(index * share, (index + 1) * share));
    }
    return literals;
  }
}

/** Fills the target from a stream, which must end with the last literal. */
function decode({ view, start, position }: Stream, tree: Tree, target: Uint8Array): void {
  const longest = bitLength(tree.length) - 1;
  for (let at = 0; at < target.length; at++) {
    const entry = tree[bitsAt(view, position - longest, longest)]!;
    target[at] = entry;
    position -= entry >> 8;
    check(position >= start);
  }
  check(position === start);
}

function readWeights(data: Bytes): number[] {
  const first = data.number(1);
  if (first >= DIRECT) {
    const count = first - DIRECT + 1;
    return [...data.array((count + 1) >> 1)].flatMap((byte) => [byte >> 4, byte & 15]).slice(0, count);
  }
  // Two states give the weights in turn, until their stream ends.
  const coded = data.part(first);
  const table = readFseTable(coded, CODE_BITS_MAX + 1, WEIGHTS_ACCURACY_MAX);
  const stream = new Stream(coded);
  let state = firstState(table, stream);
  let other = firstState(table, stream);
  check(stream.left >= 0);
  const weights: number[] = [];
  while (stream.left >= 0) {
    check(weights.push(symbolOf(state)) < WEIGHTS_MAX);
    const next = nextState(table, state, stream);
    state = other;
    other = next;
  }
  weights.push(symbolOf(state));
  return weights;
}

function treeOf(weights: number[]): Tree {
  const total = weights.reduce((sum, weight) => sum + ((1 << weight) >> 1), 0);
  const longest = bitLength(total);
  const rest = (1 << longest) - total;
  check(total && longest <= CODE_BITS_MAX && !(rest & (rest - 1)));
  weights.push(bitLength(rest)); // the last weight completes the tree, and is not listed
  check(weights.includes(1));
  const tree = new Uint16Array(1 << longest);
  let at = 0;
  for (let weight = 1; weight <= longest; weight++) {
    for (let byte = weights.indexOf(weight); byte >= 0; byte = weights.indexOf(weight, byte + 1)) {
      tree.fill(((longest + 1 - weight) << 8) | byte, at, (at += 1 << (weight - 1)));
    }
  }
  return tree;
}
