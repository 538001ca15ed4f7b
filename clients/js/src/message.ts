/** What the application gets of a message. */

import { unwrap } from "./envelope.js";
import type { Header } from "./header.js";
import type { Attributes } from "./message-options.js";
import { addressOf } from "./schemes.js";

/** Returns timestamp, lane, sequence and content id in hex; cursors sort as their messages do. */
export function cursorOf({ timestamp, namespaceId, seq, contentId }: Header): string {
  const u64 = (number: number): string => number.toString(16).padStart(16, "0");
  return u64(timestamp) + namespaceId + u64(seq) + contentId;
}

/** A message whose signature, lane and payload have been verified. */
export class Message {
  readonly payload: Uint8Array;
  /** What the sender has signed with the payload. */
  readonly attributes: Attributes;
  /** The id that the sender gave it. Outside a group, messages with a repeated id come too. */
  readonly id: string | undefined;

  constructor(
    readonly header: Header,
    blob: Uint8Array,
    /** Whether it comes after later messages of its lane. */
    readonly late: boolean,
    /** The name of the topic that it was signed for. */
    readonly topic = "",
    mayHaveEnvelope = true,
  ) {
    const [payload, envelope] = mayHaveEnvelope ? unwrap(blob) : [blob];
    this.payload = payload;
    this.attributes = envelope?.attributes ?? {};
    this.id = envelope?.id;
  }

  /** The payload as UTF-8, with invalid bytes replaced. */
  get text(): string {
    return new TextDecoder("utf-8", { ignoreBOM: true }).decode(this.payload);
  }

  /** The address of the sender's key, 40 hex digits. */
  get sender(): string {
    return addressOf(this.header.senderPubKey);
  }

  /** Its place in the topic's history: the `before` of a page of older messages. Cursors sort as text. */
  get cursor(): string {
    return cursorOf(this.header);
  }
}
