/** The tables of finite state entropy (RFC 8878, 4.1). */

import { bitLength, bitsAt, type Bytes, check, type Stream } from "./bits.js";

export interface FseTable {
  /** The bits of the first state. */
  readonly accuracy: number;
  /** Each has its symbol in the lowest byte, then the bits to take for the next state, and above those their base. */
  readonly states: Int32Array;
}

/** Returns the table in which each symbol has so many states; -1 is one state at the end. */
export function fseTable(counts: readonly number[], accuracy: number): FseTable {
  const size = 1 << accuracy;
  const step = (size >> 1) + (size >> 3) + 3;
  const states = new Int32Array(size);
  let end = size;
  counts.forEach((count, symbol) => count < 0 && (states[--end] = symbol));
  let place = 0;
  counts.forEach((count, symbol) => {
    for (let turn = 0; turn < count; turn++) {
      states[place] = symbol;
      do place = (place + step) & (size - 1);
      while (place >= end);
    }
  });
  const numbers = counts.map(Math.abs);
  for (let state = 0; state < size; state++) {
    const number = numbers[states[state]!]!++;
    const width = accuracy + 1 - bitLength(number);
    states[state]! |= (width << 8) | (((number << width) - size) << 16);
  }
  return { accuracy, states };
}

/** Takes the description of a table with at most so many symbols. */
export function readFseTable(data: Bytes, symbols: number, accuracyMax: number): FseTable {
  let position = 8 * data.at;
  const take = (width: number): number => {
    check((position += width) <= 8 * data.end);
    return bitsAt(data.view, position - width, width);
  };
  const accuracy = take(4) + 5;
  check(accuracy <= accuracyMax);
  const counts: number[] = [];
  for (let largest = (1 << accuracy) + 1; largest > 1;) {
    check(counts.length < symbols);
    // The smallest values take one bit less than the others.
    const width = bitLength(largest) - 1;
    const shortValues = (2 << width) - 1 - largest;
    let value = take(width);
    if (value >= shortValues && take(1)) value += (1 << width) - shortValues;
    counts.push(value - 1);
    largest -= Math.abs(value - 1);
    for (let zeros = value === 1 ? 3 : 0; zeros === 3 && counts.length < symbols;) {
      zeros = take(2);
      for (let turn = 0; turn < zeros; turn++) counts.push(0);
    }
  }
  data.at = (position + 7) >> 3;
  return fseTable(counts, accuracy);
}

export function firstState({ states, accuracy }: FseTable, stream: Stream): number {
  return states[stream.take(accuracy)]!;
}

export function nextState({ states }: FseTable, state: number, stream: Stream): number {
  return states[(state >> 16) + stream.take((state >> 8) & 255)]!;
}

export function symbolOf(state: number): number {
  return state & 255;
}
