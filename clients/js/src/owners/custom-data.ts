/** Finds the keyring among the custom parameters of a policy, which are a map in deterministic CBOR. */

import { ByteReader } from "../blob/leaves.js";
import { equal, utf8 } from "../bytes.js";

const KEYRING = utf8("luxrelay.keyring");
const [BYTES, TEXT, ARRAY, MAP] = [2, 3, 4, 5];
/** From this value on, the first byte of an item says how many bytes its number has. */
const LONG = 24;

/** Returns the major type and the number with which an item begins. */
function head(source: ByteReader): [number, number] {
  const [first = 0] = source.take(1);
  const short = first & 31;
  const bytes = short < LONG ? [short] : [...source.take(2 ** (short - LONG))];
  return [first >> 5, bytes.reduce((sum, byte) => 256 * sum + byte, 0)];
}

/** Passes over one item; returns its bytes if it has this major type. */
function item(source: ByteReader, wanted: number): Uint8Array {
  const [type, number] = head(source);
  const bytes = source.take(type === BYTES || type === TEXT ? number : 0);
  for (let left = type === ARRAY ? number : type === MAP ? 2 * number : 0; left > 0; left--) item(source, wanted);
  return type === wanted ? bytes : new Uint8Array();
}

/** Returns the keyring, which is empty if it is no byte string. Throws a RangeError for malformed parameters. */
export function keyringIn(customData: Uint8Array): Uint8Array | undefined {
  const source = new ByteReader(customData);
  for (let [, left] = source.left ? head(source) : [MAP, 0]; left > 0; left--) {
    const name = item(source, TEXT);
    const value = item(source, BYTES);
    if (equal(name, KEYRING)) return value;
  }
  return undefined;
}
