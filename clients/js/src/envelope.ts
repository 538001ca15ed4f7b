/**
 * The message envelope: attributes, an id and a delay, signed in front of the payload.
 *
 *     marker ‖ flags u8 ‖ delayMs u64 ‖ idLen u8 ‖ id ‖ count u8 ‖ count × attribute ‖ payload
 *     attribute: nameLen u8 ‖ name ‖ valueLen u16 ‖ value
 *
 * Any other blob is a payload without an envelope, also a malformed one, so no blob stops a reader.
 */

import { concat, equal, utf8, viewOf, withLength } from "./bytes.js";
import { ArgumentError } from "./errors.js";
import { PAYLOAD_BYTES_MAX } from "./header.js";
import type { MessageOptions } from "./message-options.js";

const MARKER = Uint8Array.of(0xff, ...utf8("lux.envelope.1"), 0);
export const FLAGS_AT = MARKER.length;
const FIXED_BYTES = MARKER.length + 9;
const ATTRIBUTES_MAX = 64;
const ID_BYTES_MAX = 255;
const DELAY_MS_MAX = 10 * 365 * 86_400_000;
const ENVELOPE_BYTES_MAX = 16 * 1024;
const NAME = /^[!-<>-~]{1,255}$/;

export function isMarked(blob: Uint8Array): boolean {
  return blob[0] === MARKER[0] && equal(blob.subarray(0, MARKER.length), MARKER);
}

function textBytes(text: unknown, what: string): Uint8Array {
  if (typeof text === "string" && !/[\0\p{Cs}]/u.test(text)) return utf8(text);
  throw new ArgumentError(`${what} must be a string without zero characters or lone surrogates`);
}

function encode({ attributes = {}, id, delayMs = 0 }: MessageOptions): Uint8Array {
  if (typeof delayMs !== "number" || !(delayMs >= 0 && delayMs <= DELAY_MS_MAX)) {
    throw new ArgumentError("delayMs must be from 0 to ten years");
  }
  const idBytes = textBytes(id ?? "", "an id");
  if (id === "" || idBytes.length > ID_BYTES_MAX) throw new ArgumentError(`an id has 1 to ${ID_BYTES_MAX} bytes`);
  // A Map or Headers would seem to be empty.
  if (Object.prototype.toString.call(attributes) !== "[object Object]") {
    throw new ArgumentError("attributes must be a plain object");
  }
  const pairs = Object.entries(attributes).map(([name, value]) => {
    if (!NAME.test(name)) throw new ArgumentError("an attribute's name has 1 to 255 visible ASCII characters, no =");
    return concat(Uint8Array.of(name.length), utf8(name), withLength(textBytes(value, `the attribute ${name}`)));
  });
  if (pairs.length > ATTRIBUTES_MAX) throw new ArgumentError(`a message has up to ${ATTRIBUTES_MAX} attributes`);
  const head = concat(MARKER, new Uint8Array(9), Uint8Array.of(idBytes.length, ...idBytes, pairs.length), ...pairs);
  if (head.length > ENVELOPE_BYTES_MAX) {
    throw new ArgumentError("the attributes and the id exceed 16 KiB; move large values into the payload");
  }
  viewOf(head).setBigUint64(MARKER.length + 1, BigInt(Math.ceil(delayMs)));
  return head;
}

/** Returns what is signed: a copy of the payload, behind an envelope if it needs one, or `always`. */
export function blobOf(payload: Uint8Array | string, options?: MessageOptions, always = false): Uint8Array {
  if (typeof payload !== "string" && !(payload instanceof Uint8Array)) {
    throw new ArgumentError("a payload is a string or a Uint8Array");
  }
  let blob = typeof payload === "string" ? utf8(payload) : new Uint8Array(payload);
  const isNeeded = always || isMarked(blob);
  if (options ?? isNeeded) {
    const head = encode(options ?? {});
    if (isNeeded || head.subarray(MARKER.length).some(Boolean)) blob = concat(head, blob);
  }
  if (blob.length > PAYLOAD_BYTES_MAX) {
    throw new ArgumentError(`a payload of ${blob.length} bytes, with any attributes, exceeds 2 MiB`);
  }
  return blob;
}

/** Returns the payload of a blob, and what its envelope has if there is one. */
export function unwrap(blob: Uint8Array): [Uint8Array, MessageOptions?] {
  if (!isMarked(blob)) return [blob];
  const view = viewOf(blob.subarray(0, ENVELOPE_BYTES_MAX));
  const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  let at = FIXED_BYTES;
  const read = (lengthBytes: 1 | 2): string => {
    const start = at + lengthBytes;
    at = start + (lengthBytes === 1 ? view.getUint8(at) : view.getUint16(at));
    const text = decoder.decode(blob.subarray(start, at));
    if (at > view.byteLength || text.includes("\0")) throw new RangeError();
    return text;
  };
  try {
    const delayMs = Number(view.getBigUint64(MARKER.length + 1));
    const id = read(1);
    const pairs = Array.from({ length: view.getUint8(at++) }, () => [read(1), read(2)] as const);
    const attributes = Object.fromEntries(pairs);
    const names = Object.keys(attributes).filter((name) => NAME.test(name));
    if (names.length !== pairs.length || pairs.length > ATTRIBUTES_MAX || delayMs > DELAY_MS_MAX) return [blob];
    // In a retry, this names the groups that run it, and is not the sender's.
    if (view.getUint8(FLAGS_AT) & 1) delete attributes["luxrelay.groups"];
    return [blob.subarray(at), { attributes, ...(id && { id }), ...(delayMs > 0 && { delayMs }) }];
  } catch {
    return [blob];
  }
}
