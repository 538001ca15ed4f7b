/** What the application gets of a message, or of one record of a pack. */

import { hex16, recordId } from "./blob/pack.js";
import type { Content } from "./blob/read.js";
import { ArgumentError } from "./errors.js";
import type { Header } from "./header.js";
import type { Attributes } from "./message-options.js";
import { addressOf } from "./schemes.js";

/** Returns timestamp, lane, sequence and content id in hex; cursors sort as their messages do. */
export function cursorOf({ timestamp, namespaceId, seq, contentId }: Header): string {
  const u64 = (number: number): string => number.toString(16).padStart(16, "0");
  return u64(timestamp) + namespaceId + u64(seq) + contentId;
}

/** Returns the cursor of the page that ends with a message. */
export function cursorAbove(cursor: string): string {
  return (BigInt(`0x${cursor}`) + 1n).toString(16).padStart(cursor.length, "0");
}

/** Returns the cursor of a message, or of the record with an index. */
export function recordCursor(header: Header, index: number | undefined): string {
  return cursorOf(header) + (index === undefined ? "" : hex16(index));
}

/** A table keeps a record that does not decrypt, since an older value must not take its place. */
function hideContent(message: Message, failure: Error): void {
  const get = (): never => {
    throw failure;
  };
  Object.defineProperties(message, { payload: { get, enumerable: false }, attributes: { get, enumerable: false } });
}

const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

/** A message, or a record of a pack, whose signature, lane and payload have been verified. */
export class Message {
  /** A record has its own `contentId`, and shares the rest with the other records of its pack. */
  readonly header: Header;
  readonly payload: Uint8Array;
  /** What the sender has signed with the payload. */
  readonly attributes: Attributes;
  /** The id that the sender gave it. Outside a group, messages with a repeated id come too. */
  readonly id: string | undefined;
  /** What the record is about, as its sender has signed it. */
  readonly key: string | undefined;
  /** Whether it is the deletion of its key. */
  readonly deleted: boolean;
  /** Whether it has travelled in a pack. */
  readonly packed: boolean;
  /** Its place in that pack, from 0; otherwise 0. */
  readonly index: number;
  /** Whether it has travelled encrypted; `payload` and `attributes` are its clear text. */
  readonly encrypted: boolean;
  readonly #signed: Header;

  constructor(
    header: Header,
    { payload, options, index, encryptedFor, failure }: Content,
    /** Whether it comes after later messages of its lane. */
    readonly late: boolean,
    /** The name of the topic that it was signed for. */
    readonly topic: string,
  ) {
    this.header = index === undefined ? header : { ...header, contentId: recordId(header.contentId, index) };
    this.payload = payload;
    this.attributes = options?.attributes ?? {};
    this.id = options?.id;
    this.key = options?.key;
    this.deleted = options?.deleted ?? false;
    this.packed = index !== undefined;
    this.index = index ?? 0;
    this.encrypted = !!(encryptedFor ?? failure);
    this.#signed = header;
    if (failure) hideContent(this, failure);
  }

  /** Acknowledges this one message of a subscriber with `ack: "explicit"`. */
  ack(): Promise<void> {
    return Promise.reject(new ArgumentError(`subscribe with ack: "explicit", or call the subscriber's ack()`));
  }

  /** A list of this message alone. */
  get records(): Message[] {
    return [this];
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
    return recordCursor(this.#signed, this.packed ? this.index : undefined);
  }
}
