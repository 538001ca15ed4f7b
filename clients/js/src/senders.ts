/** The keys whose messages a reader accepts. There is no I/O here. */

import { fromHex } from "./bytes.js";
import { ArgumentError } from "./errors.js";
import type { Refused } from "./events.js";
import type { MessageRecord } from "./records.js";
import { addressOf, SCHEMES } from "./schemes.js";

const LANES_MAX = 65_536;

export function addressFrom(given: unknown, who = "a sender"): string {
  try {
    const digits = (given as string).toLowerCase().replace(/^0x/, "");
    const bytes = fromHex(digits);
    if (bytes.length === 20) return digits;
    if (SCHEMES.get(bytes[0])?.keyBytes === bytes.length) return addressOf(bytes);
  } catch {
    // Reported below, without the value, which may be a secret key.
  }
  throw new ArgumentError(`${who} is an address of 40 hex digits, or a public key field in hex`);
}

/** Who may write, by the topics' owners; `OwnerCheck` has the details. */
export interface Writers {
  open(topic: string): Promise<void>;
  settle(record: MessageRecord, since: number, waits?: boolean): Promise<void>;
  counts(record: MessageRecord): boolean;
  refusal(record: MessageRecord): Refused | undefined;
  hides(lane: string): boolean;
}

export class Senders {
  readonly #addresses: Set<string> | undefined;
  /** Whether each lane's owner is accepted. An address does not give its lane, so verified messages show that. */
  readonly #lanes = new Map<string, boolean>();

  /** Without a list it accepts every key that the `owners` admit. */
  constructor(
    given: readonly string[] | undefined,
    readonly owners?: Writers,
  ) {
    if (given === undefined) return;
    if (!Array.isArray(given) || !given.length)
      throw new ArgumentError("senders must be a list of at least one sender");
    this.#addresses = new Set(given.map((each) => addressFrom(each)));
  }

  accepts(record: MessageRecord): boolean {
    return this.#isListed(record) && (this.owners?.counts(record) ?? true);
  }

  /** Returns the event for a message that is not accepted, if that is for its topic's owner. */
  refusal(record: MessageRecord): Refused | undefined {
    return this.#isListed(record) ? this.owners?.refusal(record) : undefined;
  }

  #isListed({ header: { namespaceId: lane, senderPubKey }, topic }: MessageRecord): boolean {
    const accepted = this.owns(lane) ?? !!this.#addresses?.has(addressOf(senderPubKey));
    if (this.#lanes.size >= LANES_MAX) this.#lanes.clear();
    // Any key may write to the topic's own namespace.
    if (this.#addresses && lane !== topic.namespace) this.#lanes.set(lane, accepted);
    return accepted;
  }

  /** Returns whether the list has an address; without a list it has all. */
  lists(address: string): boolean {
    return this.#addresses?.has(address) ?? true;
  }

  /** Returns whether an accepted key owns a lane; undefined if that is not known. */
  owns(lane: string): boolean | undefined {
    return !this.#addresses || this.#lanes.get(lane);
  }
}
