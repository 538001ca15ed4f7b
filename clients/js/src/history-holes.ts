/** Seeks what a page of history lacks between two messages of one lane. */

import type { Gap } from "./events.js";
import { type Failover, orNothing } from "./failover.js";
import type { Gateway } from "./gateway.js";
import { fetchRanges } from "./range-fetcher.js";
import { add, covers, intersect, type Range, subtract } from "./ranges.js";
import { type Answer, type Answers, judge } from "./reader/verdicts.js";
import type { MessageRecord } from "./records.js";
import { RelayHeads } from "./relay-heads.js";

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
  /** By lane: what no relay has given, and what each has said of that. */
  readonly #lanes = new Map<string, { open: Range[]; answers: Answers }>();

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
      const state = { open, answers: [] as (Answer | undefined)[] };
      this.#lanes.set(lane, state);
      for (const gateway of new Set([relays.current, ...relays.all])) {
        const asks = state.open.length && (gateway === relays.current || !gateway.http.state.silent);
        state.answers.push(asks ? await orNothing(this.#read(gateway, lane, state, found)) : undefined);
      }
    }
    return found;
  }

  /** Returns the gaps that remain in the page after `fill`. */
  gaps(records: readonly MessageRecord[], topic: string): Gap[] {
    return [...holesOf(records)].flatMap(([lane, holes]) => {
      const { open = [], answers = [] } = this.#lanes.get(lane) ?? {};
      return holes
        .flatMap((hole) => intersect(open, ...hole))
        .flatMap(([first, last]) => judge({ type: "gap", lane, first, last, reason: "missing", topic }, answers))
        .map(({ gap }) => gap);
    });
  }

  /** Reads the newest first, since the page has room only for those. */
  async #read(gateway: Gateway, lane: string, state: { open: Range[] }, found: MessageRecord[]): Promise<Answer> {
    for (let ranges = state.open, count = 0; ;) {
      const answer = await fetchRanges(this.relays, this.#heads, gateway, { lane, ranges }, true);
      const { messages = [] } = answer;
      for (const record of messages) {
        if (covers(state.open, record.header.seq)) found.push(record);
        state.open = subtract(state.open, record.header.seq);
      }
      ranges = intersect(ranges, 1, (messages.at(-1)?.header.seq ?? 0) - 1);
      if (!answer.hasMore || !ranges.length) return answer;
      if ((count += messages.length) >= this.limit) return {};
    }
  }
}
