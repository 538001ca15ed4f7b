/**
 * The message envelope: attributes, an id and a delay, signed in front of the payload.
 *
 *     marker ‖ flags u8 ‖ delayMs u64 ‖ idLen u8 ‖ id ‖ count u8 ‖ count × attribute ‖ payload
 *     attribute: nameLen u8 ‖ name ‖ valueLen u16 ‖ value
 *
 * A key and the mark of a deletion are two reserved attributes.
 * Any other blob is a payload without an envelope, also a malformed one, so no blob stops a reader.
 */

import { concat, startsWith, strictText, utf8, viewOf, withLength } from "../bytes.js";
import { ArgumentError } from "../errors.js";
import { PAYLOAD_BYTES_MAX } from "../header.js";
import type { MessageOptions } from "../message-options.js";

const MARKER = Uint8Array.of(0xff, ...utf8("lux.envelope.1"), 0);
export const FLAGS_AT = MARKER.length;
const ID_AT = MARKER.length + 9;
/** Of an envelope that says nothing. */
const EMPTY_BYTES = ID_AT + 2;
/** What an attribute takes besides its name and value. */
const LENGTHS_BYTES = 3;
export const ATTRIBUTES_MAX = 64;
const ID_BYTES_MAX = 255;
const KEY_BYTES_MAX = 1024;
export const DELAY_MS_MAX = 10 * 365 * 86_400_000;
const ENVELOPE_BYTES_MAX = 16 * 1024;
const NAME = /^[!-<>-~]{1,255}$/;
const KEY = "luxrelay.key";
const DELETED = "luxrelay.deleted";
const RETRY_FLAG = 1;

export function isMarked(blob: Uint8Array): boolean {
  return startsWith(blob, MARKER);
}

/** Returns whether a blob is what an operator has published again from a dead letter. */
export function isRetry(blob: Uint8Array): boolean {
  return !!((blob[FLAGS_AT] ?? 0) & RETRY_FLAG) && !!unwrap(blob)[1];
}

/** Returns the length of a text in UTF-8, without encoding it. */
function textBytes(text: unknown, what: string): number {
  if (typeof text !== "string" || text.includes("\0") || !text.isWellFormed()) {
    throw new ArgumentError(`${what} must be a string without zero characters or lone surrogates`);
  }
  let bytes = text.length;
  for (let at = 0; at < text.length; at++) {
    const unit = text.charCodeAt(at);
    // Each half of a surrogate pair stands for two bytes.
    if (unit > 0x7f) bytes += unit < 0x800 || (unit >= 0xd800 && unit < 0xe000) ? 1 : 2;
  }
  return bytes;
}

/** Returns 0 if there is no text; a program without types may say so with null. */
function boundedBytes(text: unknown, what: string, bytesMax: number): number {
  if (text === undefined || text === null) return 0;
  const bytes = textBytes(text, what);
  if (!bytes || bytes > bytesMax) throw new ArgumentError(`${what} has 1 to ${bytesMax} bytes`);
  return bytes;
}

/** Returns the size of the envelope of these options, 0 if they say nothing. Throws if they break a rule. */
export function envelopeBytes({ attributes, id, key, deleted, delayMs = 0 }: MessageOptions): number {
  if (typeof delayMs !== "number" || !(delayMs >= 0 && delayMs <= DELAY_MS_MAX)) {
    throw new ArgumentError("delayMs must be from 0 to ten years");
  }
  let bytes = boundedBytes(id, "an id", ID_BYTES_MAX);
  let count = 0;
  if (attributes !== undefined) {
    // A Map or Headers would seem to be empty.
    if (Object.prototype.toString.call(attributes) !== "[object Object]") {
      throw new ArgumentError("attributes must be a plain object");
    }
    for (const name of Object.keys(attributes)) {
      if (!NAME.test(name)) throw new ArgumentError("an attribute's name has 1 to 255 visible ASCII characters, no =");
      if (name === KEY || name === DELETED) {
        throw new ArgumentError(`the attribute ${name} is reserved; use the options key and deleted`);
      }
      bytes += LENGTHS_BYTES + name.length + textBytes(attributes[name], "an attribute's value");
      count++;
    }
  }
  const keyBytes = boundedBytes(key, "a record's key", KEY_BYTES_MAX);
  if (keyBytes) {
    bytes += LENGTHS_BYTES + KEY.length + keyBytes;
    count++;
  }
  if (deleted) {
    if (!keyBytes) throw new ArgumentError("a deletion needs a record key");
    bytes += LENGTHS_BYTES + DELETED.length;
    count++;
  }
  if (count > ATTRIBUTES_MAX) {
    throw new ArgumentError(`a message has up to ${ATTRIBUTES_MAX} attributes, of which a key is one`);
  }
  if (EMPTY_BYTES + bytes > ENVELOPE_BYTES_MAX) {
    throw new ArgumentError("the attributes, record key and id exceed 16 KiB; move large values into the payload");
  }
  return bytes || delayMs ? EMPTY_BYTES + bytes : 0;
}

/** Throws unless a payload and its options can be one message. */
export function checkMessage(payload: Uint8Array, options?: MessageOptions): void {
  const headBytes = (options && envelopeBytes(options)) ?? 0;
  const bytes = payload.length + (headBytes || (isMarked(payload) ? EMPTY_BYTES : 0));
  if (bytes > PAYLOAD_BYTES_MAX) {
    throw new ArgumentError(`a payload of ${bytes} bytes, with any attributes, exceeds 2 MiB`);
  }
  if (options?.deleted && payload.length) throw new ArgumentError("the payload of a deletion must be empty");
}

/** Returns the envelope of options that keep the rules. */
export function encodeEnvelope({ attributes = {}, id, key, deleted, delayMs = 0 }: MessageOptions): Uint8Array {
  const pairs = Object.entries(attributes);
  if (key) pairs.push([KEY, key]);
  if (deleted) pairs.push([DELETED, ""]);
  const idBytes = utf8(id ?? "");
  const head = concat(
    MARKER,
    new Uint8Array(ID_AT - FLAGS_AT),
    Uint8Array.of(idBytes.length, ...idBytes, pairs.length),
    ...pairs.flatMap(([name, value]) => [Uint8Array.of(name.length), utf8(name), withLength(utf8(value))]),
  );
  viewOf(head).setBigUint64(FLAGS_AT + 1, BigInt(Math.ceil(delayMs)));
  return head;
}

/** Returns what is signed: the payload, behind an envelope if it needs one, or `always`. */
export function wrap(payload: Uint8Array, options: MessageOptions = {}, always = false): Uint8Array {
  return always || envelopeBytes(options) || isMarked(payload) ? concat(encodeEnvelope(options), payload) : payload;
}

/** Returns the payload of a blob, and what its envelope has if there is one. */
export function unwrap(blob: Uint8Array): [Uint8Array, MessageOptions?] {
  if (!isMarked(blob)) return [blob];
  const view = viewOf(blob.subarray(0, ENVELOPE_BYTES_MAX));
  let at = ID_AT;
  const read = (lengthBytes: 1 | 2): string => {
    const start = at + lengthBytes;
    at = start + (lengthBytes === 1 ? view.getUint8(at) : view.getUint16(at));
    const text = strictText(blob.subarray(start, at));
    if (at > view.byteLength || text.includes("\0")) throw new RangeError();
    return text;
  };
  try {
    const delayMs = Number(view.getBigUint64(FLAGS_AT + 1));
    const id = read(1);
    const pairs = Array.from({ length: view.getUint8(at++) }, () => [read(1), read(2)] as const);
    const all = Object.fromEntries(pairs);
    const names = Object.keys(all).filter((name) => NAME.test(name));
    if (names.length !== pairs.length || pairs.length > ATTRIBUTES_MAX || delayMs > DELAY_MS_MAX) return [blob];
    const { [KEY]: key, [DELETED]: mark, ...attributes } = all;
    // In a retry, this names the groups that run it, and is not the sender's.
    if (view.getUint8(FLAGS_AT) & RETRY_FLAG) delete attributes["luxrelay.groups"];
    const options: MessageOptions = { attributes };
    if (id) options.id = id;
    if (key && textBytes(key, KEY) <= KEY_BYTES_MAX) options.key = key;
    if (options.key && mark !== undefined) options.deleted = true;
    if (delayMs) options.delayMs = delayMs;
    return [blob.subarray(at), options];
  } catch {
    return [blob];
  }
}
