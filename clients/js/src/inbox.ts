/** Verified messages and events that wait for the application. */

import { RemoteError } from "./errors.js";
import type { SubscriberEvent } from "./events.js";
import { isRelayError } from "./failover.js";
import type { Gateway } from "./gateway.js";
import { isUnverifiable } from "./header.js";
import type { JudgedGap, Progress } from "./position.js";
import type { MessageRecord } from "./records.js";
import { Condition, nextTask } from "./wait.js";

const ITEMS_MAX = 64;
const BYTES_MAX = 8 * 1024 * 1024;
/** Verifying a long history would otherwise freeze a page. */
const BUSY_MS_MAX = 10;

export type Item = MessageRecord | Progress | JudgedGap | SubscriberEvent;

function sizeOf(item: Item | undefined): number {
  return item?.type === "record" ? (item.payload?.length ?? 0) : 0;
}

export class Inbox {
  readonly changed = new Condition();
  readonly #items: Item[] = [];
  #bytes = 0;
  #yieldedAt = 0;

  constructor(private readonly signal: AbortSignal) {}

  get isFull(): boolean {
    return this.#items.length >= ITEMS_MAX || this.#bytes >= BYTES_MAX;
  }

  /** Returns the highest sequence of a lane that waits here as a message or a gap. */
  reached(lane: string): number {
    let seq = 0;
    for (const item of this.#items) {
      if (item.type === "gap" && item.lane === lane && item.reason !== "displaced") seq = Math.max(seq, item.last);
      if (item.type === "record" && item.header.namespaceId === lane && !item.contested) {
        seq = Math.max(seq, item.header.seq);
      }
    }
    return seq;
  }

  /** Waits while the inbox is full. */
  async put(item: Item): Promise<void> {
    await this.changed.until(() => !this.isFull, this.signal);
    this.#items.push(item);
    this.#bytes += sizeOf(item);
    this.changed.notify();
    if (performance.now() - this.#yieldedAt > BUSY_MS_MAX) {
      await nextTask();
      this.#yieldedAt = performance.now();
    }
  }

  /** Puts a message, after asking its relay for a payload that is missing. */
  async putRecord(record: MessageRecord, gateway: Gateway): Promise<void> {
    let { payload } = record;
    try {
      if (!isUnverifiable(record.header)) payload ??= await gateway.payload(record.header);
    } catch (error) {
      if (!isRelayError(error) || error instanceof RemoteError) throw error; // otherwise it becomes a gap
    }
    await this.put({ ...record, payload });
  }

  peek(): Item | undefined {
    return this.#items[0];
  }

  shift(): void {
    this.#bytes -= sizeOf(this.#items.shift());
    this.changed.notify();
  }

  /** Resolves when every message and gap has been taken, and so is part of the position. */
  drained(): Promise<void> {
    const moves = (item: Item): boolean => ["record", "gap", "beyond", "progress"].includes(item.type);
    return this.changed.until(() => !this.#items.some(moves), this.signal);
  }
}
