/**
 * The share of each lane in the link to one relay.
 *
 * Kernels and proxies accept what a slow link needs minutes for. So a lane takes room for a batch
 * before it signs it, and all batches together are what the link carries in a round trip and half a
 * second, as measured by the relay's answers. Small batches have room of their own.
 *
 * An answer may also be slow because the relay is busy, or waits for something that only one topic needs. So the link is
 * judged by all that it has carried meanwhile, and a delay that smaller batches do not shorten is not the link's.
 */

import { Condition } from "./wait.js";

/** The slowest rate that counts as progress. */
export const BYTES_PER_MS_MIN = 8.192;
const FIRST_BYTES = 32 * 1024;
const LEAST_BYTES = 4 * 1024;
const MOST_BYTES = 32 * 1024 * 1024;
/** The delay that a backlog may add; up to twice as much where the round trip is long. */
const QUEUE_MS = 500;
/** The window's greatest growth in one step; a traffic shaper lets a first burst pass at any speed. */
const GROWTH = 4;
const ROUND_TRIP_FRESH_MS = 10_000;
/** A slow answer to this share of the bytes, which took that share of the time or more, has not waited for the link. */
const UNRELATED = { bytes: 0.75, ms: 0.9 };
/** The age at arrival that a header may be expected to have; relays accept three times as much. */
const LATE_MS = 10_000;

export class Uplink {
  /** How many bytes may be unanswered. */
  window = FIRST_BYTES;
  takenBytes = 0;
  /** Of all requests that have been answered. */
  carriedBytes = 0;
  /** When a request or its answer was last known to be in transit. */
  movedAt = -Infinity;
  #smallBytes = 0;
  #roundTripMs = 0;
  #roundTripAt = -Infinity;
  /** The last measurement was slow, which may also mean that the route has changed. */
  #queued = true;
  /** Of the last measurement that was not small: its bytes, and their time beyond the round trip. */
  #sample = { bytes: 0, ms: 0 };
  /** The first of the slow answers that have come in a row. */
  #firstSlow: { bytes: number; tookMs: number } | undefined;
  /** When a batch last took or left its room. */
  #turnedAt = 0;
  /** Whether a batch is under way for which there was no room. */
  #hasExtra = false;
  /** Fair queueing: `end` is a batch's virtual finish time in bytes, and the lowest goes first. */
  readonly #waiting = new Set<{ end: number }>();
  #servedBytes = 0;
  readonly #changed = new Condition();

  /** Runs `send` once there is room for so many bytes. */
  async taking<T>(bytes: number, signal: AbortSignal, send: () => Promise<T>): Promise<T> {
    if (8 * bytes <= this.window && 2 * this.#smallBytes < this.window) {
      this.#smallBytes += bytes;
      return send().finally(() => (this.#smallBytes -= bytes));
    }
    const own = { end: this.#servedBytes + bytes };
    this.#waiting.add(own);
    try {
      for (let waitMs; (waitMs = this.#waitMs(own.end)) > 0;) {
        await this.#changed.wait(waitMs, signal);
        signal.throwIfAborted();
      }
      this.#servedBytes += bytes / this.#waiting.size;
    } finally {
      this.#waiting.delete(own);
      this.#changed.notify();
    }
    const isExtra = this.takenBytes >= this.window;
    this.#hasExtra ||= isExtra;
    this.#count(bytes);
    try {
      return await send();
    } finally {
      if (isExtra) this.#hasExtra = false;
      this.#count(-bytes);
      this.#changed.notify();
    }
  }

  /**
   * Returns how long a batch has to wait unless something changes. When the answers are overdue, one batch goes without
   * room: the others may be waiting at the relay, and its answer then shows that the link is free.
   */
  #waitMs(ownEnd: number): number {
    if ([...this.#waiting].some(({ end }) => end < ownEnd)) return Infinity;
    if (this.takenBytes < this.window) return 0;
    return this.#hasExtra ? Infinity : this.#turnedAt + 2 * QUEUE_MS - performance.now();
  }

  #count(bytes: number): void {
    this.takenBytes += bytes;
    this.#turnedAt = performance.now();
  }

  /** Learns that an answer took so long while so many bytes were under way, or were carried. */
  measured(bytes: number, tookMs: number, now = performance.now()): void {
    const small = bytes <= LEAST_BYTES;
    const first = this.#firstSlow;
    const isUnrelated = first && bytes <= UNRELATED.bytes * first.bytes && tookMs >= UNRELATED.ms * first.tookMs;
    if (isUnrelated || (small && this.#queued && now - this.#roundTripAt > ROUND_TRIP_FRESH_MS)) {
      [this.#roundTripMs, this.#roundTripAt] = [tookMs, now];
    }
    const ownMs = (this.#roundTripMs = Math.min(this.#roundTripMs, tookMs));
    // A lane waits a round trip after each batch, so its batches must be longer than that.
    const allowedMs = ownMs + Math.min(Math.max(QUEUE_MS, 2 * ownMs), 2 * QUEUE_MS);
    const hardlyQueued = 8 * (tookMs - ownMs) <= allowedMs - ownMs;
    const fitting = bytes * (hardlyQueued ? GROWTH : Math.min(allowedMs / tookMs, GROWTH));
    if (!small) [this.#queued, this.#sample] = [tookMs > allowedMs, { bytes, ms: tookMs - ownMs }];
    const isSlow = !small && this.#queued;
    this.#firstSlow = isSlow ? (first ?? { bytes, tookMs }) : undefined;
    const size = isSlow ? Math.min(this.window, fitting) : Math.max(this.window, fitting);
    this.window = Math.min(Math.max(size, LEAST_BYTES), MOST_BYTES);
  }

  timedOut(): void {
    this.window = Math.max(Math.min(this.window, FIRST_BYTES) / 2, LEAST_BYTES);
  }

  /** How long an upload may take that nobody reports on: four times what is expected, at the minimum rate at most. */
  allowedMs(bytes: number): number {
    return bytes * Math.min((4 * QUEUE_MS) / this.window, 1 / BYTES_PER_MS_MIN);
  }

  /** How far to date a batch ahead, so that it is not too old when it has arrived. */
  leadMs(bytes: number): number {
    const sample = this.#sample;
    const known = 16 * sample.bytes >= bytes && bytes > 2 * GROWTH * this.window;
    return known ? Math.max(Math.round((bytes / sample.bytes) * sample.ms) - LATE_MS, 0) : 0;
  }
}
