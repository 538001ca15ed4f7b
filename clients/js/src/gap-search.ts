/**
 * Asks the other relays for a gap before it is reported to the application.
 *
 * What they have is delivered in order, so the stream waits meanwhile. What none has is reported, and counts as
 * deleted only if each that answers says so; otherwise `Refill` goes on asking.
 */

import { isDeleted } from "./events.js";
import { type Failover, isRelayError, orNothing } from "./failover.js";
import type { Gateway, Head } from "./gateway.js";
import { isUnverifiable } from "./header.js";
import type { JudgedGap } from "./position.js";
import { covers } from "./ranges.js";
import type { MessageRecord } from "./records.js";
import type { RelayHeads } from "./relay-heads.js";

/** What a relay says of sequences that it does not give. */
type Answer = "erased" | "deleted" | "lacking" | "silent";

interface Remainder {
  readonly type: "remainder";
  readonly first: number;
  readonly last: number;
  readonly answer: Answer;
}

type Found = MessageRecord & { readonly source: Gateway };

/** Returns a gap as it stands after the other relays' answers. */
export function judged(gap: JudgedGap, answers: readonly Answer[]): JudgedGap {
  if (!isDeleted(gap)) return gap;
  if (answers.some((each) => each !== "silent") && !answers.includes("lacking")) {
    const disputed = gap.erased && answers.includes("deleted");
    return { ...gap, ...(disputed && { erased: false }), unconfirmed: answers.includes("silent") };
  }
  return {
    ...gap,
    ...(gap.erased && { erased: false }),
    reason: "unanswered",
    evicted: gap.reason === "evicted",
    unconfirmed: true,
  };
}

export class GapSearch {
  constructor(
    private readonly relays: Failover,
    private readonly heads: RelayHeads,
  ) {}

  /** Yields the messages of a gap and what remains of it. Each relay is asked for what those before it lack. */
  async *search(
    gap: JudgedGap,
    [source, ...rest]: readonly Gateway[],
    answers: readonly Answer[] = [],
  ): AsyncGenerator<Found | JudgedGap, undefined, undefined> {
    if (!source) return yield judged(gap, answers);
    for await (const found of this.#read(gap, source)) {
      if (found.type === "record") yield { ...found, source };
      else yield* this.search({ ...gap, first: found.first, last: found.last }, rest, [...answers, found.answer]);
    }
  }

  /** Returns the newest message of a lane at the first relay that has one. */
  async newest(lane: string): Promise<MessageRecord | undefined> {
    for (const gateway of [this.relays.current, ...this.relays.others(this.relays.current)]) {
      const { floorSeq = 0, latestSeq = 0 } = (await orNothing(this.heads.head(gateway, lane))) ?? {};
      const found = latestSeq > floorSeq && (await orNothing(this.message(gateway, lane, latestSeq)));
      if (found) return found;
    }
    return undefined;
  }

  /** Returns a verified message of a sequence, and with that timestamp if one is given. */
  async message(gateway: Gateway, lane: string, seq: number, dateMs?: number): Promise<MessageRecord | undefined> {
    const { boundNetwork } = await this.relays.knownLimits(gateway);
    for (const record of (await gateway.page(lane, [seq, seq], "", boundNetwork)).records) {
      const { header } = record;
      if (header.namespaceId !== lane || header.seq !== seq) break;
      if (header.timestamp === (dateMs ?? header.timestamp)) return { ...record, late: false, contested: false };
    }
    return undefined;
  }

  async *#read(gap: JudgedGap, gateway: Gateway): AsyncGenerator<MessageRecord | Remainder> {
    let [next, floor, silent] = [gap.first, 0, gateway.http.state.silent];
    let head: Head | undefined;
    const upTo = (last: number): Remainder => {
      const how = covers(head?.erased ?? [], next, last) ? "erased" : "deleted";
      const answer = silent ? "silent" : floor < last ? "lacking" : how;
      return { type: "remainder", first: next, last, answer };
    };
    try {
      if (!silent) {
        const { boundNetwork, hasArchive } = await this.relays.knownLimits(gateway);
        head = await this.heads.head(gateway, gap.lane);
        const { floorSeq = 0, contiguousSeq = 0, latestSeq = 0 } = head ?? {};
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
            if (seq > next) yield upTo(seq - 1);
            next = seq + 1;
            yield { ...record, late: false, contested: false };
          }
          more = !!page.cursor && from < next && next <= gap.last;
        }
      }
    } catch (error) {
      if (!isRelayError(error)) throw error;
      silent = true;
    }
    if (next <= gap.last) yield upTo(gap.last);
  }
}
