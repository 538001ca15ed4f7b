/** The messages of the stream since the last check, and the heads that wait behind them. There is no I/O here. */

import type { Claims } from "../claims.js";
import type { MessageRecord } from "../records.js";

const TOPICS_MAX = 4096;

export class Arrivals {
  count = 0;
  oldestMs = Infinity;
  /** The oldest timestamp in each. */
  readonly #topics = new Map<string | undefined, number>();
  #delivered = 0;
  /** How many of the delivered ones each witness's heads had covered, and the oldest of those. */
  readonly #announced = new Map<Claims, number>();
  #announcedMs = Infinity;

  add({ header, topic }: MessageRecord, isDelivered: boolean, witnesses: readonly Claims[]): void {
    const { namespaceId, seq, timestamp } = header;
    this.count++;
    if (timestamp < (this.#topics.get(topic.namespace) ?? Infinity)) {
      this.oldestMs = Math.min(this.oldestMs, timestamp);
      if (this.#topics.size < TOPICS_MAX) this.#topics.set(topic.namespace, timestamp);
    }
    if (!isDelivered) return;
    this.#delivered++;
    for (const claims of witnesses) {
      const claim = claims.lanes.get(namespaceId);
      // A lane that is signed again and again must not pass for an endless backlog.
      if (!claim || seq <= (claim.reachedSeq ?? 0) || seq > claim.newest.latestSeq) continue;
      claim.reachedSeq = seq;
      this.#announced.set(claims, (this.#announced.get(claims) ?? 0) + 1);
      this.#announcedMs = Math.min(this.#announcedMs, timestamp);
    }
  }

  /**
   * Lets the heads wait that lie behind a backlog, which a fetch would overtake. A relay can sign any number of old
   * messages, so only those count that the witness has announced. They must be the greater part, unless its heads were
   * too many to keep.
   */
  defer(now: number, clockMs: number): void {
    for (const [{ lanes, lossy }, count] of this.#announced) {
      if (2 * count < this.#delivered && !lossy) continue;
      for (const claim of lanes.values()) {
        const { parent, latestTimestamp } = claim.head;
        // Topics take turns, so anything that was stored when the head came may precede it.
        const cameMs = clockMs - (now - claim.since);
        if ((this.#topics.get(parent) ?? 0) > latestTimestamp) claim.deferredAt = -Infinity;
        else if (this.#announcedMs <= Math.max(cameMs, latestTimestamp)) claim.deferredAt = now;
      }
    }
  }
}
