/** What the application gets of a message. */

import { unwrap } from "./envelope.js";
import { ArgumentError, logWarning } from "./errors.js";
import type { Header } from "./header.js";
import type { Attributes } from "./message-options.js";
import { attributesOf, type Row, rowsOf } from "./pack.js";
import { addressOf } from "./schemes.js";

/** Returns timestamp, lane, sequence and content id in hex; cursors sort as their messages do. */
export function cursorOf({ timestamp, namespaceId, seq, contentId }: Header): string {
  const u64 = (number: number): string => number.toString(16).padStart(16, "0");
  return u64(timestamp) + namespaceId + u64(seq) + contentId;
}

const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
let hasWarnedOfPack = false;

/** What one call of `send` or `publish` has put into a message. */
export class PackedRecord {
  constructor(
    readonly payload: Uint8Array,
    readonly attributes: Attributes,
    /** Its place in the message, from 0. With the message's `contentId` it names the record. */
    readonly index: number,
  ) {}

  /** The payload as UTF-8, with invalid bytes replaced. */
  get text(): string {
    return decoder.decode(this.payload);
  }
}

/** A message whose signature, lane and payload have been verified. */
export class Message {
  /** Reading that of a pack logs a warning: use `records`. */
  readonly payload: Uint8Array;
  /** What the sender has signed with the payload. */
  readonly attributes: Attributes;
  /** The id that the sender gave it. Outside a group, messages with a repeated id come too. */
  readonly id: string | undefined;
  readonly #rows: Row[] | undefined;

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
    this.#rows = envelope && rowsOf(blob);
    if (!this.#rows) return;
    // Once, and no error: any writer of the topic could stop its readers with one.
    const get = (): Uint8Array => {
      if (!hasWarnedOfPack)
        logWarning(new Error(`a pack of records in ${topic} is read as one payload: use message.records`));
      hasWarnedOfPack = true;
      return payload;
    };
    Object.defineProperty(this, "payload", { get });
  }

  /** Acknowledges this one message of a subscriber with `ack: "explicit"`. */
  ack(): Promise<void> {
    return Promise.reject(new ArgumentError(`subscribe with ack: "explicit", or call the subscriber's ack()`));
  }

  /** Whether it is a pack of `records`. */
  get packed(): boolean {
    return !!this.#rows;
  }

  /** The records of a pack, in their order; any other message has one. */
  get records(): PackedRecord[] {
    const records = this.#rows?.map(([payload, cell], index) => new PackedRecord(payload, attributesOf(cell), index));
    return records ?? [new PackedRecord(this.payload, this.attributes, 0)];
  }

  /** The payload as UTF-8, with invalid bytes replaced. */
  get text(): string {
    return decoder.decode(this.payload);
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
