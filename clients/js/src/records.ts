/** Messages in the gateway's binary format, `application/vnd.luxrelay.messages`. */

import { readExcerpt } from "./blob/excerpt.js";
import type { Excerpt } from "./blob/leaves.js";
import { readyToRead } from "./blob/read.js";
import { concat, fromHex, toHex, viewOf } from "./bytes.js";
import { RemoteError } from "./errors.js";
import { commitsTo, decodeHeader, type Header, isUnverifiable, verifyHeader } from "./header.js";
import { laneOf, type Topic } from "./namespace.js";

export const MESSAGES_TYPE = "application/vnd.luxrelay.messages";
const PREFIX_BYTES = 43;
const FLAG_PAYLOAD = 1;
/** `late`, and `completes`: it was sent before without its payload. */
const FLAGS_OUT_OF_ORDER = 2 | 8;
const FLAG_CONTESTED = 32;
const FLAG_EXCERPT = 64;

/** A verified message from a relay. */
export interface MessageRecord {
  readonly type: "record";
  readonly topic: Topic;
  readonly header: Header;
  /** Of a partly erased pack, an excerpt. Undefined if the relay has only the header, or if it cannot be verified. */
  readonly payload: Uint8Array | Excerpt | undefined;
  /** It is out of order: it fills a gap, or is another candidate for its sequence. */
  readonly late: boolean;
  /** Its sender has signed the sequence twice, and it comes apart from its lane. */
  readonly contested: boolean;
  /** When it expires at the relay; in the past for a message from an archive. */
  readonly expiresMs: number;
}

/** Encodes one message of a publish request. */
export function encodeRecord(namespace: string, header: Header, payload: Uint8Array): Uint8Array {
  const lengths = new Uint8Array(6);
  viewOf(lengths).setUint16(0, header.bytes.length);
  viewOf(lengths).setUint32(2, payload.length);
  return concat(fromHex(namespace), lengths, header.bytes, payload);
}

export function checkPayload(header: Header, payload: Uint8Array): void {
  if (!commitsTo(header, payload)) throw forged(header, "its payload does not match the commitment");
}

function forged(header: Header, why: string): RemoteError {
  return new RemoteError(`rejected message ${header.seq} of lane ${header.namespaceId}: ${why}`);
}

/** Returns the namespace that a relay gives as the topic of its first message. */
export function parentOfFirst(data: Uint8Array): string {
  return toHex(data.subarray(1, 21));
}

/** Yields the messages of a topic, each after verifying it. */
export async function* verifiedRecords(
  data: Uint8Array,
  topic: Topic,
  boundNetwork: string,
): AsyncGenerator<MessageRecord> {
  const { namespace } = topic;
  const view = viewOf(data);
  for (let offset = 0; offset < data.length;) {
    const start = offset + PREFIX_BYTES;
    if (start > data.length) throw new RemoteError("a response ends inside a message");
    const flags = view.getUint8(offset);
    const middle = start + view.getUint16(start - 6);
    offset = middle + view.getUint32(start - 4);
    if (offset > data.length) throw new RemoteError("a response ends inside a message");

    // Copies, so that a message which the application keeps does not retain the whole frame.
    const header = decodeHeader(data.slice(start, middle));
    const usable = flags & FLAG_PAYLOAD && !isUnverifiable(header);
    const payload = usable || !header.blobLen ? data.slice(middle, offset) : undefined;
    // A valid signature does not say that its sender wrote to this topic, or owns this lane.
    if (header.namespaceId !== namespace && header.namespaceId !== laneOf(namespace, header.senderPubKey)) {
      throw forged(header, "that is not its sender's lane in this topic");
    }
    if (!(await verifyHeader(header, boundNetwork))) throw forged(header, "its signature is invalid");
    if (payload) checkPayload(header, payload);
    await readyToRead(data.subarray(middle, offset));
    const excerpt = flags & FLAG_EXCERPT ? readExcerpt(header, data.slice(middle, offset)) : undefined;
    if (flags & FLAG_EXCERPT && !excerpt) throw forged(header, "its sender has not signed this excerpt");
    yield {
      type: "record",
      topic,
      header,
      payload: payload ?? excerpt,
      late: !!(flags & FLAGS_OUT_OF_ORDER),
      contested: !!(flags & FLAG_CONTESTED),
      expiresMs: Number(view.getBigUint64(start - 14)),
    };
  }
}

export async function allOf(records: AsyncIterable<MessageRecord>): Promise<MessageRecord[]> {
  const found = [];
  for await (const record of records) found.push(record);
  return found;
}

export async function firstOf(records: AsyncIterable<MessageRecord>): Promise<MessageRecord | undefined> {
  for await (const record of records) return record;
  return undefined;
}
