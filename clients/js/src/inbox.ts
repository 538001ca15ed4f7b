/** Verified messages, events and changes of the position that wait for the application. */

import { recordCount } from "./blob/read.js";
import type { Item } from "./reader/actions.js";
import { Condition, nextTask } from "./wait.js";

const ITEMS_MAX = 64;
/** What waits here is delivered even if it is erased meanwhile, so packs count by their records. */
const RECORDS_MAX = 512;
const BYTES_MAX = 8 * 1024 * 1024;
/** Verifying a long history would otherwise freeze a page. */
const BUSY_MS_MAX = 10;

export type Queued = Exclude<Item, { type: "started" }>;

function sizeOf(item: Queued | undefined): number {
  const record = item?.type === "passed" ? item.record : item;
  return record?.type === "record" && record.payload ? record.header.blobLen : 0;
}

function recordsIn(item: Queued | undefined): number {
  return item?.type === "record" && item.payload ? recordCount(item.payload) : 0;
}

export class Inbox {
  readonly changed = new Condition();
  readonly #items: Queued[] = [];
  #bytes = 0;
  #records = 0;
  /** Counts the times that the application has made room. */
  #drains = 0;
  #yieldedAt = 0;
  /** How many tasks wait for room, and when one last did. */
  #waiting = 0;
  #fullAt = -Infinity;

  constructor(private readonly signal: AbortSignal) {}

  get isFull(): boolean {
    return this.#items.length >= ITEMS_MAX || this.#records >= RECORDS_MAX || this.#bytes >= BYTES_MAX;
  }

  /** Returns whether a task waits for room, and whether one has got it since a time. */
  waits(since: number): { isWaiting: boolean; hasWaited: boolean } {
    return { isWaiting: this.#waiting > 0, hasWaited: this.#fullAt >= since };
  }

  /** Resolves once there was room, although a busier task may have taken it since. */
  async room(): Promise<void> {
    if (this.isFull) {
      const drains = this.#drains;
      this.#waiting++;
      await this.changed.until(() => drains !== this.#drains, this.signal);
      this.#waiting--;
      this.#fullAt = performance.now();
    }
    if (performance.now() - this.#yieldedAt > BUSY_MS_MAX) {
      await nextTask();
      this.#yieldedAt = performance.now();
    }
    this.signal.throwIfAborted();
  }

  /** It does not wait, so that the inbox has the order of the reader's decisions. */
  put(item: Queued): void {
    this.#items.push(item);
    this.#bytes += sizeOf(item);
    this.#records += recordsIn(item);
    this.changed.notify();
  }

  /** The timestamp of its oldest message. */
  get oldestMs(): number {
    return this.#items.reduce((ms, x) => (x.type === "record" ? Math.min(ms, x.header.timestamp) : ms), Infinity);
  }

  peek(): Queued | undefined {
    return this.#items[0];
  }

  shift(): void {
    const item = this.#items.shift();
    this.#bytes -= sizeOf(item);
    this.#records -= recordsIn(item);
    if (!this.isFull) this.#drains++;
    this.changed.notify();
  }
}
