/** Reads the bytes and the bit streams of a zstd frame. */

/** The frame breaks a rule of RFC 8878. */
export class Malformed extends Error {}

export function check(condition: unknown): asserts condition {
  if (!condition) throw new Malformed();
}

/** Zeros around a copy of the frame let a stream read whole words, also when one sequence overruns it. */
const MARGIN_BYTES = 16;

/** A part of a frame, which is read from its start. */
export class Bytes {
  constructor(
    readonly view: DataView,
    public at: number,
    readonly end: number,
  ) {}

  static of(frame: Uint8Array): Bytes {
    const copy = new Uint8Array(frame.length + 2 * MARGIN_BYTES);
    copy.set(frame, MARGIN_BYTES);
    return new Bytes(new DataView(copy.buffer), MARGIN_BYTES, MARGIN_BYTES + frame.length);
  }

  get left(): number {
    return this.end - this.at;
  }

  /** Takes so many bytes, as a part of their own. */
  part(bytes: number): Bytes {
    check(bytes <= this.left);
    return new Bytes(this.view, this.at, (this.at += bytes));
  }

  array(bytes: number): Uint8Array {
    return new Uint8Array(this.view.buffer, this.part(bytes).at, bytes);
  }

  /** Takes a little-endian number. */
  number(bytes: number): number {
    check(bytes <= this.left);
    let number = 0;
    for (let index = bytes - 1; index >= 0; index--) number = 256 * number + this.view.getUint8(this.at + index);
    this.at += bytes;
    return number;
  }
}

/** Returns up to 25 bits, from a position that is counted in bits. */
export function bitsAt(view: DataView, position: number, width: number): number {
  return (view.getInt32(position >> 3, true) >>> (position & 7)) & ((1 << width) - 1);
}

export function bitLength(number: number): number {
  return 32 - Math.clz32(number);
}

/** A stream that is read backwards, from below its highest set bit. Its user checks that it is not overrun. */
export class Stream {
  readonly view: DataView;
  readonly start: number;
  position: number;

  constructor({ view, at, end }: Bytes) {
    check(at < end && view.getUint8(end - 1));
    this.view = view;
    this.start = 8 * at;
    this.position = 8 * end - 9 + bitLength(view.getUint8(end - 1));
  }

  get left(): number {
    return this.position - this.start;
  }

  take(width: number): number {
    return bitsAt(this.view, (this.position -= width), width);
  }
}
