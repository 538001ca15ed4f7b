/**
 * Requests and replies as payloads: one line of ASCII, then the application's bytes.
 *
 * Attributes follow that line in a message envelope; a reply has one only if its request had.
 * A reply names the address that signed the request, never one that the request states. So nobody
 * can make a responder sign a reply to another caller.
 */

import { isMarked, unwrap } from "../blob/envelope.js";
import { contentOf } from "../blob/read.js";
import { blobOf } from "../blob/write.js";
import { concat, utf8 } from "../bytes.js";
import { KEY_BYTES } from "../encryption/keys.js";
import { lineBytes, REQUEST_LINE } from "../encryption/marker.js";
import { LuxRelayError } from "../errors.js";
import type { Attributes } from "../message-options.js";
import { Message } from "../message.js";

const LINE_BYTES_MAX = 128;

export interface RequestOptions {
  /** How long to wait for the reply: 10 s. */
  timeoutMs?: number;
  /** The addresses whose replies count; by default anybody's. */
  responders?: readonly string[];
  /** By default `TOPIC/replies`. */
  replyTopic?: string;
  /** As for `publish`. Only with these, even empty ones, can the reply have some. */
  attributes?: Attributes | undefined;
}

/** What a handler returns. The attributes are left out unless the request `acceptsAttributes`. */
export type ReplyContent = Uint8Array | string | { payload: Uint8Array | string; attributes?: Attributes };

/** The answer to a request; `sender` is the responder. */
export type Reply = Message;

/** What a caller asks; `sender` is the caller. */
export interface Request extends Message {
  /** With `sender`, it identifies a request that is delivered again. */
  readonly id: string;
  /** When the caller stops waiting, Unix milliseconds. */
  readonly deadlineMs: number;
  /** The caller gave `attributes`, perhaps empty ones, so the reply may have some. */
  readonly acceptsAttributes: boolean;
}

/** No reply came in time; the request may have been handled. */
export class RequestTimeoutError extends LuxRelayError {
  override readonly name = "RequestTimeoutError";
  readonly code = "client.no_reply";
}

/** The responder has answered with a failure. A handler throws it to do so. */
export class RequestFailedError extends LuxRelayError {
  override readonly name = "RequestFailedError";
  readonly code = "client.request_failed";

  constructor(readonly reason: string) {
    super(`the request failed: ${reason.slice(0, 600)}`);
  }
}

/** Returns the groups of a first line of this form, and the bytes behind that line. */
function split({ payload }: Message, form: RegExp): [string[], Uint8Array] | undefined {
  const [line, ...groups] = form.exec(String.fromCharCode(...payload.subarray(0, LINE_BYTES_MAX))) ?? [];
  return line ? [groups, payload.subarray(line.length)] : undefined;
}

/** Returns the message that carries a request, and whether that has an envelope. */
export function encodeRequest(
  id: string,
  deadlineMs: number,
  payload: Uint8Array | string,
  attributes?: Attributes,
): [Uint8Array, boolean] {
  const body = blobOf(payload, { attributes }, attributes !== undefined);
  const line = `REQ1 ${id} ${Math.ceil(Math.min(deadlineMs, Number.MAX_SAFE_INTEGER))}\n`;
  return [concat(utf8(line), body), isMarked(body)];
}

/** Returns a request as an encrypted topic takes it: with the public key for its reply before the application's bytes. */
export function withReplyKey(request: Uint8Array, publicKey: Uint8Array): Uint8Array {
  const end = lineBytes(request);
  return concat(request.subarray(0, end), publicKey, request.subarray(end));
}

export function decodeRequest(message: Message): Request | undefined {
  const [[id = "", deadline] = [], rest] = split(message, REQUEST_LINE) ?? [];
  if (!rest) return undefined;
  const { header, late, topic, encrypted } = message;
  const body = rest.subarray(encrypted ? KEY_BYTES : 0);
  const request = new Message(header, contentOf(body), late, topic);
  const acceptsAttributes = request.payload !== body;
  return Object.assign(request, { id, deadlineMs: Number(deadline), acceptsAttributes, encrypted });
}

/** Returns what a request to an encrypted topic gives as the public key for its reply. */
export function replyKeyOf(message: Message): Uint8Array | undefined {
  return message.encrypted ? split(message, REQUEST_LINE)?.[1].subarray(0, KEY_BYTES) : undefined;
}

/** Returns how all replies to an address begin. */
export const replyPrefix = (caller: string): string => `REP1 ${caller} `;

/** Returns what follows the first line of a reply. */
export function replyBody({ acceptsAttributes }: Request, content: ReplyContent): Uint8Array {
  const isPlain = typeof content === "string" || !("payload" in (Object(content) as object));
  const { payload, attributes } = isPlain
    ? { payload: content as Uint8Array | string }
    : (content as Exclude<ReplyContent, Uint8Array | string>);
  // Another caller would take an envelope for a part of the payload.
  return acceptsAttributes ? blobOf(payload, { attributes }) : unwrap(blobOf(payload))[0];
}

export function encodeReply({ sender, id }: Request, ok: boolean, body: Uint8Array): Uint8Array {
  return concat(utf8(`${replyPrefix(sender)}${id} ${ok ? "ok" : "error"}\n`), body);
}

/** Returns undefined unless the message is a reply to this caller; `body` may begin with an envelope. */
export function decodeReply(
  message: Message,
  caller: string,
): { id: string; ok: boolean; body: Uint8Array } | undefined {
  const [[to, id = "", outcome] = [], body] = split(message, /^REP1 (\w{40}) ([0-9a-f]{32}) (ok|error)\n/) ?? [];
  return body && to === caller ? { id, ok: outcome === "ok", body } : undefined;
}
