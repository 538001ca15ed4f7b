/** The lists of retired keys' messages, which are hash trees; vectors/owners/FORMAT.md has the format. */

import { sha3_256 } from "#primitives";

import { toHex } from "../bytes.js";

const [HEIGHT_AT, HEAD_BYTES, ENTRY_BYTES, HASH_BYTES] = [10, 13, 40, 32];
const CACHED_MAX = 256;

/** The nodes that a reader has used last. Hashes and entries are in hex. */
export class NodeCache {
  readonly #nodes = new Map<string, Uint8Array>();

  /** Keeps the node that a relay was asked for; returns false for other bytes. */
  take(name: string, node: Uint8Array): boolean {
    if (toHex(sha3_256(node)) !== name) return false;
    if (this.#nodes.set(name, node).size > CACHED_MAX) this.#nodes.delete(this.#nodes.keys().next().value ?? "");
    return true;
  }

  /** Returns whether a list has an entry, or the hash of the node that is needed to say so. */
  find(name: string, entry: string): boolean | string {
    const node = this.#nodes.get(name);
    if (!node) return name;
    this.#nodes.delete(name);
    this.#nodes.set(name, node);
    const width = node[HEIGHT_AT] ? ENTRY_BYTES + HASH_BYTES : ENTRY_BYTES;
    const row = (index: number): Uint8Array => node.subarray(HEAD_BYTES + index * width).subarray(0, width);
    let [low, high] = [0, Math.floor((node.length - HEAD_BYTES) / width)];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (toHex(row(middle).subarray(0, ENTRY_BYTES)) <= entry) low = middle + 1;
      else high = middle;
    }
    if (!low) return false;
    const found = row(low - 1);
    return node[HEIGHT_AT] ? this.find(toHex(found.subarray(ENTRY_BYTES)), entry) : toHex(found) === entry;
  }
}
