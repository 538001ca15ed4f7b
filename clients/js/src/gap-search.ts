/**
 * Asks the other relays for a gap before it is reported to the application.
 *
 * What they have is delivered in order, so the stream waits meanwhile. What none has is reported,
 * and counts as expired only if it has expired at each; otherwise `Refill` goes on asking.
 */

import { type Gap, isDeleted } from "./events.js";
import { type Failover, isRelayError } from "./failover.js";
import type { Gateway } from "./gateway.js";
import { isUnverifiable } from "./header.js";
import type { MessageRecord } from "./records.js";
import { RelayHeads } from "./relay-heads.js";

/** The reasons of gaps that another relay may not have. */
const RELAY_SPECIFIC = ["expired", "evicted", "unanswered", "missing", "coming"];

type Findings = AsyncGenerator<MessageRecord | Gap, undefined, undefined>;

/** Returns a part of a gap, which counts as deleted only if another relay's floor agrees. */
function part(gap: Gap, first: number, last: number, floor: number): Gap {
  const disputed = isDeleted(gap) && floor < last && { reason: "unanswered", evicted: gap.reason === "evicted" };
  return { ...gap, first, last, ...disputed };
}

export class GapSearch {
  readonly #heads: RelayHeads;

  constructor(private readonly relays: Failover) {
    this.#heads = new RelayHeads(relays);
  }

  /** Yields the messages of a gap and what remains of it. The lane was read up to `passed`. */
  async *search(gap: Gap, source: Gateway, passed: number): Findings {
    const others = this.relays.all.filter((each) => each !== source);
    if (!others.length || !RELAY_SPECIFIC.includes(gap.reason)) return yield gap;
    if (gap.first <= passed) yield part(gap, gap.first, Math.min(gap.last, passed), 0);
    if (gap.last > passed) yield* this.#search({ ...gap, first: Math.max(gap.first, passed + 1) }, others);
  }

  /** Asks the first relay, and the following ones for what it lacks. */
  async *#search(gap: Gap, [gateway, ...rest]: Gateway[]): Findings {
    if (!gateway) return yield gap;
    for await (const found of this.#read(gap, gateway)) {
      if (found.type === "gap") yield* this.#search(found, rest);
      else yield found;
    }
  }

  async *#read(gap: Gap, gateway: Gateway): Findings {
    let [next, floor] = [gap.first, 0];
    try {
      if (!gateway.http.state.silent) {
        const { boundNetwork, hasArchive } = await this.relays.knownLimits(gateway);
        const { floorSeq = 0, contiguousSeq = 0, latestSeq = 0 } = (await this.#heads.head(gateway, gap.lane)) ?? {};
        // A queue deletes above the floor, and expects nothing below its head again.
        floor = gap.reason === "evicted" ? Math.max(floorSeq, contiguousSeq) : floorSeq;
        for (let more = hasArchive || (floorSeq < gap.last && next <= latestSeq); more;) {
          const from = next;
          const page = await gateway.page(gap.lane, [from, gap.last], "", boundNetwork);
          if (page.unanswered) floor = 0;
          for (const record of page.records) {
            const { namespaceId, seq } = record.header;
            if (namespaceId !== gap.lane || seq < next || seq > gap.last) continue;
            if (!record.payload && !isUnverifiable(record.header)) {
              floor = 0;
              continue;
            }
            if (seq > next) yield part(gap, next, seq - 1, floor);
            next = seq + 1;
            yield { ...record, late: false, contested: false };
          }
          more = !!page.cursor && from < next && next <= gap.last;
        }
      }
    } catch (error) {
      if (!isRelayError(error)) throw error;
      floor = 0;
    }
    if (next <= gap.last) yield part(gap, next, gap.last, floor);
  }
}
