/** Conversions between bytes and text. */

export { concatBytes as concat } from "@noble/hashes/utils.js";

const encoder = new TextEncoder();
const strictDecoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function toHex(bytes: Uint8Array): string {
  return bytes.toHex();
}

export function fromHex(text: string): Uint8Array {
  return Uint8Array.fromHex(text.replace(/^0x/, ""));
}

export function randomHex(bytes: number): string {
  return toHex(crypto.getRandomValues(new Uint8Array(bytes)));
}

export function utf8(text: string): Uint8Array {
  return encoder.encode(text);
}

/** Throws a TypeError unless the bytes are UTF-8. */
export function strictText(bytes: Uint8Array): string {
  return strictDecoder.decode(bytes);
}

export function viewOf(bytes: Uint8Array): DataView {
  return new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
}

export function equal(a: Uint8Array, b: Uint8Array): boolean {
  return a.length === b.length && a.every((byte, index) => byte === b[index]);
}

export function startsWith(bytes: Uint8Array, start: Uint8Array): boolean {
  return bytes[0] === start[0] && equal(bytes.subarray(0, start.length), start);
}

export function isZero(bytes: Uint8Array): boolean {
  return bytes.every((byte) => byte === 0);
}

/** Returns the bytes behind their length as a big-endian u16. */
export function withLength(bytes: Uint8Array): Uint8Array {
  const field = new Uint8Array(2 + bytes.length);
  viewOf(field).setUint16(0, bytes.length);
  field.set(bytes, 2);
  return field;
}
