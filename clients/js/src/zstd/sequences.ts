/** The sequences of a compressed block, each of which copies literals and then a match (RFC 8878, 3.1.1.3.2). */

import { type Bytes, check, Stream } from "./bits.js";
import { firstState, type FseTable, fseTable, nextState, readFseTable, symbolOf } from "./fse.js";

const [PREDEFINED, REPEATED, COMPRESSED] = [0, 1, 2];
/** A larger code is an offset beyond any table. */
const OFFSET_CODE_MAX = 24;
/** Below this, a loop copies faster than a call does. */
const SHORT_BYTES = 32;

const times = (count: number, value: number): number[] => Array<number>(count).fill(value);

/** The further bits of each code of a length. */
const LITERAL_BITS = [...times(16, 0), 1, 1, 1, 1, 2, 2, 3, 3, 4, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16];
const MATCH_BITS = [...times(32, 0), 1, 1, 1, 1, 2, 2, 3, 3, 4, 4, 5, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16];
const basesOf = (widths: number[], next: number): number[] => widths.map((bits) => (next += 1 << bits) - (1 << bits));
const LITERAL_BASES = basesOf(LITERAL_BITS, 0);
const MATCH_BASES = basesOf(MATCH_BITS, 3);

/** The codes of the literals' length, the offset and the match's length. */
const CODES = [
  {
    symbols: LITERAL_BITS.length,
    accuracyMax: 9,
    predefined: fseTable([4, 3, ...times(11, 2), 1, 1, 1, ...times(9, 2), 3, 2, ...times(5, 1), ...times(4, -1)], 6),
  },
  { symbols: 32, accuracyMax: 8, predefined: fseTable([...times(6, 1), 2, 2, 2, ...times(15, 1), ...times(5, -1)], 5) },
  {
    symbols: MATCH_BITS.length,
    accuracyMax: 9,
    predefined: fseTable([1, 4, 3, ...times(6, 2), ...times(37, 1), ...times(7, -1)], 6),
  },
];

type Tables = [literals: FseTable, offsets: FseTable, matches: FseTable];

/** Expands the blocks of one frame; a block may use the tables and the offsets of earlier ones. */
export class Sequences {
  #tables: Tables | undefined;
  #offsets: [number, number, number] = [1, 4, 8];

  /** Writes a block to the content from `at`, and returns where it ends. It may take up all that follows. */
  expand(block: Bytes, literals: Uint8Array, content: Uint8Array, at: number): number {
    let count = readCount(block);
    if (!count) {
      check(!block.left);
      return copyRest(literals, content, at);
    }
    const [literalTable, offsetTable, matchTable] = this.#readTables(block);
    const stream = new Stream(block);
    let literalState = firstState(literalTable, stream);
    let offsetState = firstState(offsetTable, stream);
    let matchState = firstState(matchTable, stream);
    let used = 0;
    for (;;) {
      const offsetCode = symbolOf(offsetState);
      const matchCode = symbolOf(matchState);
      const literalCode = symbolOf(literalState);
      check(offsetCode <= OFFSET_CODE_MAX && stream.left >= 0);
      const offsetValue = (1 << offsetCode) + stream.take(offsetCode);
      const matchBytes = MATCH_BASES[matchCode]! + stream.take(MATCH_BITS[matchCode]!);
      const literalBytes = LITERAL_BASES[literalCode]! + stream.take(LITERAL_BITS[literalCode]!);
      const offset = this.#offset(offsetValue, literalBytes);
      check(used + literalBytes <= literals.length && at + literalBytes + matchBytes <= content.length);
      check(offset > 0 && offset <= at + literalBytes);

      if (literalBytes < SHORT_BYTES) for (let n = 0; n < literalBytes; n++) content[at + n] = literals[used + n]!;
      else content.set(literals.subarray(used, used + literalBytes), at);
      used += literalBytes;
      at += literalBytes;
      // A match may repeat what it writes itself, which `copyWithin` would not.
      if (matchBytes >= SHORT_BYTES && matchBytes <= offset)
        content.copyWithin(at, at - offset, at - offset + matchBytes);
      else for (let to = at; to < at + matchBytes; to++) content[to] = content[to - offset]!;
      at += matchBytes;

      if (!--count) break;
      literalState = nextState(literalTable, literalState, stream);
      matchState = nextState(matchTable, matchState, stream);
      offsetState = nextState(offsetTable, offsetState, stream);
    }
    check(!stream.left);
    return copyRest(literals.subarray(used), content, at);
  }

  #readTables(block: Bytes): Tables {
    const modes = block.number(1);
    check(!(modes & 3));
    const tables = CODES.map(({ symbols, accuracyMax, predefined }, index) => {
      const mode = (modes >> (6 - 2 * index)) & 3;
      if (mode === PREDEFINED) return predefined;
      if (mode === COMPRESSED) return readFseTable(block, symbols, accuracyMax);
      if (mode !== REPEATED) {
        check(this.#tables);
        return this.#tables[index];
      }
      const symbol = block.number(1);
      check(symbol < symbols);
      return { accuracy: 0, states: Int32Array.of(symbol) };
    });
    return (this.#tables = tables as Tables);
  }

  /** Returns the offset that a value stands for; the lowest three name recent offsets. */
  #offset(value: number, literalBytes: number): number {
    const recent = this.#offsets;
    const index = value - (literalBytes ? 1 : 0);
    if (!index) return recent[0];
    const offset = value > 3 ? value - 3 : index === 3 ? recent[0] - 1 : recent[index]!;
    if (index > 1) recent[2] = recent[1];
    recent[1] = recent[0];
    return (recent[0] = offset);
  }
}

function readCount(block: Bytes): number {
  const first = block.number(1);
  if (first === 255) return 0x7f00 + block.number(2);
  return first < 128 ? first : ((first - 128) << 8) + block.number(1);
}

function copyRest(literals: Uint8Array, content: Uint8Array, at: number): number {
  check(at + literals.length <= content.length);
  content.set(literals, at);
  return at + literals.length;
}
