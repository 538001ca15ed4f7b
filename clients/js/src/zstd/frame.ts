/**
 * A decoder that takes a zstd frame only if it keeps to RFC 8878, so that all readers find the same records.
 *
 * Other decoders, Node's among them, do not detect every malformed frame, and differ in what they make of one. A sender
 * could sign such a frame, and show different records to different readers. Python's `bus/records/frame.py` has the
 * same rules, and a test compares the two.
 */

import { Bytes, check, Malformed } from "./bits.js";
import { checksum } from "./checksum.js";
import { Literals } from "./literals.js";
import { Sequences } from "./sequences.js";

const MAGIC = 0xfd2fb528;
const [SINGLE_SEGMENT, RESERVED, HAS_CHECKSUM] = [0x20, 8, 4];
const [RAW, REPEATED, COMPRESSED] = [0, 1, 2];
const BLOCK_BYTES_MAX = 128 * 1024;
/** Each block takes time to read, so a frame has these and one for every `BYTES_PER_BLOCK`. */
const SPARE_BLOCKS = 8;
const BYTES_PER_BLOCK = 1024;

/** Returns the content of exactly one well-formed frame of this size, or else undefined. */
export function expand(frame: Uint8Array, size: number): Uint8Array | undefined {
  try {
    const data = Bytes.of(frame);
    const descriptor = readHead(data, size);
    const content = readBlocks(data, size);
    if (descriptor & HAS_CHECKSUM) check(data.number(4) === checksum(content));
    return data.left ? undefined : content;
  } catch (error) {
    if (error instanceof Malformed) return undefined;
    throw error;
  }
}

/** Returns the descriptor of a frame that is a single segment of this size, without a dictionary. */
function readHead(data: Bytes, size: number): number {
  check(data.number(4) === MAGIC);
  const descriptor = data.number(1);
  check(descriptor & SINGLE_SEGMENT && !(descriptor & RESERVED));
  const dictionary = data.number((1 << (descriptor & 3)) >> 1);
  const sizeBytes = 1 << (descriptor >> 6);
  check(!dictionary && data.number(sizeBytes) + (sizeBytes === 2 ? 256 : 0) === size);
  return descriptor;
}

function readBlocks(data: Bytes, size: number): Uint8Array {
  const content = new Uint8Array(size);
  const literals = new Literals();
  const sequences = new Sequences();
  const blockBytesMax = Math.min(size, BLOCK_BYTES_MAX);
  let at = 0;
  for (let blocks = SPARE_BLOCKS + Math.floor(size / BYTES_PER_BLOCK); blocks; blocks--) {
    const head = data.number(3);
    const kind = (head >> 1) & 3;
    const bytes = head >> 3;
    check(bytes <= blockBytesMax);
    if (kind === COMPRESSED) {
      const block = data.part(bytes);
      const room = content.subarray(0, at + blockBytesMax);
      at = sequences.expand(block, literals.read(block, room.length - at), room, at);
    } else {
      check((kind === RAW || kind === REPEATED) && at + bytes <= size);
      if (kind === RAW) content.set(data.array(bytes), at);
      else content.fill(data.number(1), at, at + bytes);
      at += bytes;
    }
    if (head & 1) {
      check(at === size);
      return content;
    }
  }
  throw new Malformed();
}
