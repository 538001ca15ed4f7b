/**
 * Asks every relay for a subscriber's gaps, until they are filled or have expired.
 *
 * A gap ends when all relays that answer have deleted it; the word of one never ends it against another's.
 */

import { RemoteError } from "./errors.js";
import { type Failover, isRelayError } from "./failover.js";
import type { Gateway, Head } from "./gateway.js";
import type { Inbox } from "./inbox.js";
import type { Position } from "./position.js";
import { covers, intersect, type Range } from "./ranges.js";
import type { RelayHeads } from "./relay-heads.js";
import { Condition, sleep } from "./wait.js";

/** A gap that stays is asked for less and less often, down to once in so many intervals. */
const INTERVALS_MAX = 12;
/** For so many timeouts a relay that does not answer keeps a gap open, and a quiet gap is asked for. */
const DISPUTE_TIMEOUTS = 12;

/** What a relay has said of a lane. */
interface Report {
  /** It will never have more up to here. */
  readonly floor: number;
  readonly hasMessages: boolean;
  /** Its archive may have more, but did not answer. */
  readonly unanswered: boolean;
}

export class Refill {
  readonly #hurried = new Condition();
  #intervals = 0;
  /** Of each lane, since when the relays that answer have called it expired, and up to where. */
  readonly #disputes = new Map<string, { since: number; floor: number }>();
  /** Of each lane, the quiet gaps that end next, and since when they are asked for. */
  readonly #quiet = new Map<string, { since: number; gaps: readonly Range[] }>();

  constructor(
    private readonly relays: Failover,
    private readonly position: Position,
    private readonly inbox: Inbox,
    private readonly heads: RelayHeads,
    private readonly intervalMs: number,
  ) {}

  /** Call it when there is a new gap, or a new connection. */
  hurry(): void {
    this.#intervals = 0;
    this.#hurried.notify();
  }

  async run(): Promise<never> {
    const { signal } = this.relays;
    for (;;) {
      await this.#hurried.until(() => this.position.incomplete.size > 0, signal);
      this.#intervals = Math.min(2 * this.#intervals + 1, INTERVALS_MAX);
      for (const table of [this.#disputes, this.#quiet]) {
        for (const lane of table.keys()) if (!this.position.incomplete.has(lane)) table.delete(lane);
      }
      for (const lane of [...this.position.incomplete]) await this.#refill(lane);
      await sleep(this.intervalMs, signal);
      if (this.#intervals > 1) await this.#hurried.wait(this.intervalMs * (this.#intervals - 1), signal);
    }
  }

  async #refill(lane: string): Promise<void> {
    const { relays, position, inbox } = this;
    const { seq, topic, evicted } = position.of(lane);
    const isBehind = position.isBehind(lane);
    // A relay that has the messages may not know the name.
    if (topic) relays.patterns?.recall(topic);
    const reports = new Map<Gateway, Report>();
    for (const gateway of relays.all) {
      try {
        if (!gateway.http.state.silent) reports.set(gateway, await this.#fetch(gateway, lane));
      } catch (error) {
        if (!isRelayError(error)) throw error;
        if (error instanceof RemoteError) await inbox.put({ type: "rejected", relay: gateway.http.url, error });
        await relays.pause("retryAfterMs" in error ? error.retryAfterMs : 0);
      }
    }
    const gap = { type: "gap", lane, reason: evicted ? "evicted" : "expired" } as const;
    for (const [first, last] of reports.size ? this.#quietEnded(lane) : []) {
      await inbox.put({ ...gap, first, last, silent: true });
    }
    if ([...reports.values()].some(({ unanswered }) => unanswered)) return;
    // No relay keeps what is behind the horizon, and none may know the lane any more, so this is the last question.
    // But the horizon is the word of the reader's relay.
    const final = isBehind && ![...reports].some(([each, { hasMessages }]) => each !== relays.current && hasMessages);
    const floors = [...reports.values()].map(({ floor }) => floor);
    const last = final ? seq : Math.min(this.#expiredTo(lane, floors), seq);
    if (last) await inbox.put({ ...gap, first: 1, last, topic: relays.current.topic.name || topic });
  }

  #hasWaited({ since }: { since: number }): boolean {
    return performance.now() - since >= DISPUTE_TIMEOUTS * this.relays.failoverMs;
  }

  /** Returns the quiet gaps of a lane that have been asked for long enough. */
  #quietEnded(lane: string): readonly Range[] {
    const known = this.#quiet.get(lane);
    const { quiet: gaps } = this.position.of(lane);
    if (!known && gaps.length) this.#quiet.set(lane, { since: performance.now(), gaps });
    if (!known || !this.#hasWaited(known)) return [];
    this.#quiet.delete(lane);
    return known.gaps.flatMap((each) => intersect(gaps, ...each));
  }

  /** Returns up to where a lane has expired. A relay that has not answered may be gone, so the wait is limited. */
  #expiredTo(lane: string, floors: number[]): number {
    const floor = floors.length ? Math.min(...floors) : 0;
    if (floors.length === this.relays.all.length) return floor;
    let dispute = this.#disputes.get(lane);
    if (!dispute || dispute.floor < (this.position.of(lane).gaps[0]?.[0] ?? 0)) {
      dispute = { since: performance.now(), floor };
      this.#disputes.set(lane, dispute);
    }
    return this.#hasWaited(dispute) ? Math.min(floor, dispute.floor) : 0;
  }

  async #fetch(gateway: Gateway, lane: string): Promise<Report> {
    const { boundNetwork } = await this.relays.knownLimits(gateway);
    const { gaps, quiet, evicted } = this.position.of(lane);
    const isQuiet = (gap: Range): boolean => covers(quiet, ...gap);
    // A reader that returns may have a quiet gap in each of thousands of lanes.
    const head: Head | undefined = await (gaps.every(isQuiet) ? this.heads.head(gateway, lane) : gateway.head(lane));
    const { floorSeq = 0, contiguousSeq = 0, latestSeq = 0 } = head ?? {};
    const holes = head ? await gateway.holes(head) : [];
    // A queue deletes above the floor.
    let [floor, unanswered] = [evicted ? Math.max(floorSeq, contiguousSeq) : floorSeq, false];
    for (const gap of gaps) {
      const [first, last] = isQuiet(gap) ? [Math.max(gap[0], floorSeq + 1), gap[1]] : gap;
      // What has expired at the relay may be in its archive.
      if (first > last || (first > floorSeq && (first > latestSeq || covers(holes, first, last)))) continue;
      for (let cursor = "", reached = 0, more = true; more;) {
        const [page, before] = [await gateway.page(lane, [first, last], cursor, boundNetwork), reached];
        unanswered ||= page.unanswered;
        for (const record of page.records) {
          const { namespaceId, seq } = record.header;
          if (namespaceId !== lane || seq < first || seq > last) continue;
          if (!record.payload) floor = floorSeq;
          reached = Math.max(reached, seq);
          await this.inbox.putRecord({ ...record, late: true }, gateway);
        }
        cursor = page.cursor;
        more = !!cursor && reached > before; // pages without end must not keep the other relays from being asked
        if (cursor && !more) floor = floorSeq;
      }
    }
    return { floor, hasMessages: latestSeq > floorSeq, unanswered };
  }
}
