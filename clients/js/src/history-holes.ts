/** Seeks what a page of history lacks between two messages of one lane. */

import type { Gap } from "./events.js";
import { type Failover, orNothing } from "./failover.js";
import type { Gateway } from "./gateway.js";
import { add, covers, intersect, type Range, subtract } from "./ranges.js";
import type { MessageRecord } from "./records.js";
import { RelayHeads } from "./relay-heads.js";

/** Up to where a relay has deleted what it does not give: by expiry, and in any way; and what it has erased. */
type Deleted = readonly [expired: number, any: number, erased: readonly Range[]];

/** Returns the holes of each lane; the records are in the order of a page. */
function holesOf(records: readonly MessageRecord[]): Map<string, Range[]> {
  const [last, holes] = [new Map<string, number>(), new Map<string, Range[]>()];
  // Several keys write to a topic's own namespace, and their timestamps have no order.
  const headers = records.flatMap(({ header, topic }) => (header.namespaceId === topic.namespace ? [] : header));
  for (const { namespaceId: lane, seq } of headers) {
    const before = last.get(lane) ?? seq;
    if (seq > before + 1) holes.set(lane, add(holes.get(lane) ?? [], before + 1, seq - 1));
    last.set(lane, seq);
  }
  // A sender's clock may have gone back, so that its messages are not in the order of their sequences.
  for (const { namespaceId: lane, seq } of headers) {
    const ranges = holes.get(lane);
    if (ranges && covers(ranges, seq)) holes.set(lane, subtract(ranges, seq));
  }
  return holes;
}

export class HoleSearch {
  readonly #heads: RelayHeads;
  /** By lane: what no relay has given, and what the relays that answered have deleted. */
  readonly #lanes = new Map<string, { open: Range[]; deleted: Deleted[] }>();

  constructor(
    private readonly relays: Failover,
    /** The most messages of the page. */
    private readonly limit: number,
  ) {
    this.#heads = new RelayHeads(relays);
  }

  /** Returns the messages that any relay has of a page's holes. */
  async fill(records: readonly MessageRecord[]): Promise<MessageRecord[]> {
    const { relays } = this;
    const found: MessageRecord[] = [];
    for (const [lane, open] of holesOf(records)) {
      const state = { open, deleted: [] as Deleted[] };
      this.#lanes.set(lane, state);
      for (const gateway of [relays.current, ...relays.others(relays.current)]) {
        const deleted = state.open.length ? await orNothing(this.#read(gateway, lane, state, found)) : undefined;
        if (deleted) state.deleted.push(deleted);
      }
    }
    return found;
  }

  /** Returns the gaps that remain in the page after `fill`. */
  gaps(records: readonly MessageRecord[], topic: string): Gap[] {
    return [...holesOf(records)].flatMap(([lane, holes]) => {
      const { open = [], deleted = [] } = this.#lanes.get(lane) ?? {};
      const agreed = (kind: 0 | 1, last: number): boolean =>
        deleted.length > 0 && deleted.every((each) => each[kind] >= last);
      return holes
        .flatMap((hole) => intersect(open, ...hole))
        .map(([first, last]): Gap => {
          if (deleted.length > 0 && deleted.every((each) => covers(each[2], first, last))) {
            return { type: "gap", lane, first, last, reason: "evicted", topic, erased: true };
          }
          const reason = agreed(0, last) ? "expired" : agreed(1, last) ? "evicted" : "missing";
          return { type: "gap", lane, first, last, reason, topic };
        });
    });
  }

  /** Reads the span of a lane's holes at once, since a queue may have one after each message. */
  async #read(gateway: Gateway, lane: string, state: { open: Range[] }, found: MessageRecord[]): Promise<Deleted> {
    const { boundNetwork } = await this.relays.knownLimits(gateway);
    const {
      floorSeq = 0,
      contiguousSeq = 0,
      latestSeq = 0,
      messages = 0,
      erased = [],
    } = (await this.#heads.head(gateway, lane)) ?? {};
    const last = state.open.at(-1)?.[1] ?? 0;
    let [next, count, whole] = [Math.max(state.open[0]?.[0] ?? 0, floorSeq + 1), 0, true];
    while (next <= last) {
      // The page has room only for the newest.
      if (count > 2 * this.limit && next < last - this.limit) [next, whole] = [last - this.limit, false];
      const from = next;
      const page = await gateway.page(lane, [from, last], "", boundNetwork);
      for (const record of page.records) {
        const { namespaceId, seq } = record.header;
        if (namespaceId !== lane || seq < next || seq > last) continue;
        [next, count] = [seq + 1, count + 1];
        if (!covers(state.open, seq)) continue;
        state.open = subtract(state.open, seq);
        found.push(record);
      }
      if (!page.cursor) break;
      if (next === from) return [floorSeq, floorSeq, erased];
    }
    // A queue deletes above the floor, and then has fewer messages than sequences.
    return [floorSeq, whole && messages < latestSeq - floorSeq ? Math.max(floorSeq, contiguousSeq) : floorSeq, erased];
  }
}
