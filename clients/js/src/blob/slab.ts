/** `Slab`: copies of small payloads share a buffer, since one of their own would cost more than all else in `send`. */

const BUFFER_BYTES_MAX = 64 * 1024;
const SHARED_BYTES_MAX = BUFFER_BYTES_MAX / 8;
/** UTF-8 takes at most so many for a unit of UTF-16. */
const BYTES_PER_UNIT = 3;

const encoder = new TextEncoder();

/** Of one topic, so that a record which waits keeps no other topic's bytes in memory. */
export class Slab {
  #buffer = new Uint8Array();
  #used = 0;

  /** Returns a copy of the bytes, or the UTF-8 of a text. */
  copy(given: Uint8Array | string): Uint8Array {
    const isText = typeof given === "string";
    const bytesMax = isText ? BYTES_PER_UNIT * given.length : given.length;
    if (bytesMax > SHARED_BYTES_MAX) return isText ? encoder.encode(given) : new Uint8Array(given);
    if (this.#used + bytesMax > this.#buffer.length) {
      // It begins small, because most of a client's topics may have few records.
      this.#buffer = new Uint8Array(Math.min(2 * this.#buffer.length + bytesMax, BUFFER_BYTES_MAX));
      this.#used = 0;
    }
    const start = this.#used;
    if (!isText) this.#buffer.set(given, start);
    this.#used += isText ? encoder.encodeInto(given, this.#buffer.subarray(start)).written : given.length;
    return this.#buffer.subarray(start, this.#used);
  }
}
