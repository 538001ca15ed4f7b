/**
 * How the publishers of one `connect` slow down when the relays are overloaded.
 *
 * Every relay stores every message, so work that is sent to a second relay only adds to an overload. A busy refusal
 * pauses all lanes, and halves the messages that they may have under way; stored ones raise that again. The Python
 * client's `congestion.py` has the same rules.
 */

import type { Connection } from "./connection.js";
import { Condition, sleep } from "./wait.js";

/** Smaller batches would cost the relay more for their requests than for their messages. */
export const WINDOW_MIN = 16;
const MEMORY_MS = 30_000;
const PAUSE_MS_MIN = 50;
/** The longest pause that a relay can ask for; it also holds up a move to another. */
const PAUSE_MS_MAX = 10_000;
const GROWTH = 0.25;

const shared = new WeakMap<Connection, Congestion>();

export class Congestion {
  busyAt = -Infinity;
  /** When any lane last had a message stored. */
  storedAt = -Infinity;
  #signAt = -Infinity;
  #resumeAt = 0;
  #window = Infinity;
  #underWay = 0;
  #lastUnderWay = 0;
  readonly #freed = new Condition();

  static of(connection: Connection): Congestion {
    const found = shared.get(connection) ?? new Congestion();
    shared.set(connection, found);
    return found;
  }

  /** Whether an answer has lately been busy, slow, or short of replicas. */
  get hasSigns(): boolean {
    return performance.now() - this.#signAt < MEMORY_MS;
  }

  noteSign(): void {
    this.#signAt = performance.now();
  }

  /** Notes a busy refusal; returns how long the lanes pause. */
  noteBusy(askedMs: number): number {
    const now = (this.busyAt = this.#signAt = performance.now());
    // Requests that were under way together count once.
    if (now >= this.#resumeAt) this.#window = Math.max(WINDOW_MIN, Math.min(this.#window, this.#lastUnderWay) / 2);
    // Never less than was asked, and spread, or all clients would return together.
    const pauseMs = Math.min(Math.max(askedMs, PAUSE_MS_MIN), PAUSE_MS_MAX) * (1 + Math.random() / 2);
    this.#resumeAt = Math.max(this.#resumeAt, now + pauseMs);
    return this.#resumeAt - now;
  }

  /** Runs `send` once messages may leave, with how many of the wanted ones. */
  async sending<T>(wanted: number, signal: AbortSignal, send: (count: number) => Promise<T>): Promise<T> {
    for (;;) {
      const now = performance.now();
      if (now - this.busyAt >= MEMORY_MS) this.#window = Infinity;
      if (now < this.#resumeAt) await sleep(this.#resumeAt - now, signal);
      else if (this.#underWay < this.#window) break;
      else await this.#freed.wait(this.busyAt + MEMORY_MS - now, signal);
      signal.throwIfAborted();
    }
    const count = Math.floor(Math.min(wanted, this.#window));
    this.#lastUnderWay = this.#underWay += count;
    try {
      const result = await send(count);
      this.#window += GROWTH * count;
      return result;
    } finally {
      this.#underWay -= count;
      this.#freed.notify();
    }
  }
}
