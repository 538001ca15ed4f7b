/** Asks every relay for a subscriber's gaps, until they are filled or have expired. */

import { RemoteError } from "./errors.js";
import { type Failover, isRelayError } from "./failover.js";
import type { Gateway } from "./gateway.js";
import type { Inbox } from "./inbox.js";
import type { Position } from "./position.js";
import { covers } from "./ranges.js";
import { Condition, sleep } from "./wait.js";

/** A gap that stays is asked for less and less often, down to once in so many intervals. */
const INTERVALS_MAX = 12;

export class Refill {
  readonly #hurried = new Condition();
  #intervals = 0;

  constructor(
    private readonly relays: Failover,
    private readonly position: Position,
    private readonly inbox: Inbox,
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
      for (const lane of [...this.position.incomplete]) await this.#refill(lane);
      await sleep(this.intervalMs, signal);
      if (this.#intervals > 1) await this.#hurried.wait(this.intervalMs * (this.#intervals - 1), signal);
    }
  }

  async #refill(lane: string): Promise<void> {
    const floors: number[] = [];
    for (const gateway of this.relays.all) {
      try {
        const floor = await this.#fetch(gateway, lane);
        if (floor !== undefined) floors.push(floor);
      } catch (error) {
        if (!isRelayError(error)) throw error;
        if (error instanceof RemoteError) await this.inbox.put({ type: "rejected", relay: gateway.http.url, error });
        else floors.push(0); // it may have them, so they have not expired yet
        await this.relays.pause("retryAfterMs" in error ? error.retryAfterMs : 0);
      }
    }
    const last = Math.min(...floors, this.position.of(lane).seq);
    if (floors.length && last) await this.inbox.put({ type: "gap", lane, first: 1, last, reason: "expired" });
  }

  /** Returns up to where the relay will never have more; undefined if it does not know the lane. */
  async #fetch(gateway: Gateway, lane: string): Promise<number | undefined> {
    const { boundNetwork } = await this.relays.limits(gateway);
    const head = await gateway.head(lane);
    const holes = await gateway.holes(head);
    let floor = head.floorSeq;
    for (const gap of this.position.of(lane).gaps) {
      // What has expired at the relay may be in its archive.
      if (gap[0] > head.floorSeq && (gap[0] > head.latestSeq || covers(holes, ...gap))) continue;
      let cursor = "";
      do {
        const page = await gateway.page(lane, gap, cursor, boundNetwork);
        if (page.unanswered) floor = 0;
        for (const record of page.records) await this.inbox.putRecord({ ...record, late: true }, gateway);
        cursor = page.cursor;
      } while (cursor);
    }
    return head.latestSeq || head.floorSeq ? floor : undefined;
  }
}
