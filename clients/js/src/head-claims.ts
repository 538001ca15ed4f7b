/** Asks relays for the signed headers that prove where a sender's lane ends, and weighs the heads that have none. */

import { RefusedError } from "./errors.js";
import type { Gateway, Head } from "./gateway.js";
import type { Header } from "./header.js";
import { believedEnd, hasDeleted } from "./proof.js";
import type { Range } from "./ranges.js";
import { allOf } from "./records.js";

export class HeadClaims {
  /** The heads that relays have given since a message was last stored. */
  readonly seqs = new Map<Gateway, number>();

  constructor(
    private readonly lane: string,
    private readonly boundNetwork: () => string,
  ) {}

  /** Returns the key's headers that a relay shows in a range, or its newest; undefined if it refuses to be read. */
  async signedHeaders(gateway: Gateway, range?: Range): Promise<Header[] | undefined> {
    const found: Header[] = [];
    try {
      for (let [first, last] = range ?? [1, 1]; first <= last;) {
        const page = await (range
          ? gateway.page(this.lane, [first, last], "", this.boundNetwork())
          : gateway.newest(this.lane, this.boundNetwork()));
        const headers = (await allOf(page.records))
          .map(({ header }) => header)
          .filter((each) => each.namespaceId === this.lane);
        found.push(...headers);
        // Not by the relay's cursor, which need never end.
        const highest = headers.at(-1)?.seq ?? 0;
        first = page.cursor && highest >= first ? highest + 1 : Infinity;
      }
    } catch (error) {
      if (error instanceof RefusedError && error.status < 500 && ![408, 429].includes(error.status)) return undefined;
      throw error;
    }
    return found;
  }

  /** Returns the sequence of a relay's head if the sender knows as much or the relay can show it; else what it can. */
  async proven(gateway: Gateway, head: Head, known: number): Promise<number> {
    const claimed = head.latestSeq;
    this.seqs.set(gateway, claimed);
    if (claimed <= known) {
      if (!head.ready) this.seqs.delete(gateway); // one that is refilling contradicts nobody
      return claimed;
    }
    let shown = await this.signedHeaders(gateway, [claimed, claimed]);
    // It has no reason to show nothing, so it ends with the newest that it does show.
    if (shown?.length === 0 && !hasDeleted(head, claimed)) shown = await this.signedHeaders(gateway);
    const seq = shown?.at(-1)?.seq ?? 0;
    this.seqs.set(gateway, seq || claimed);
    return seq;
  }

  /** Returns what the claims together support beyond a known sequence; 0 for nothing. */
  believed(known: number): number {
    const seq = believedEnd(known, [...this.seqs.values()]);
    return seq > known ? seq : 0;
  }
}
