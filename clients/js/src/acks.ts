/**
 * Explicit acknowledgements outside a group. A position is one point in the order of delivery. So it stops before the
 * first message that is not acknowledged, and every later change waits behind that one.
 */

import { ArgumentError, logWarning } from "./errors.js";
import type { Queued } from "./inbox.js";
import type { Position } from "./position.js";
import { sleep } from "./wait.js";

/** Messages and other changes that may wait; each keeps its header in memory. */
const UNACKNOWLEDGED_MAX = 250_000;
/** How long a message may stay unacknowledged without a warning while later ones are. */
const OVERTAKEN_MS = 60_000;

export type Change = Extract<Queued, { type: "record" | "passed" | "lane" | "progress" }>;

export function applyTo(position: Position, item: Change): void {
  if (item.type === "lane") position.update(item.name, item.position);
  else if (item.type === "progress") position.advance(item);
  else position.pass(item.type === "passed" ? item.record : item);
}

interface Waiting {
  readonly apply: () => void;
  /** A message's timestamp and sequence; infinite for another change. */
  readonly timeMs: number;
  readonly seq: number;
  readonly addedAt: number;
  isDone: boolean;
}

export class PendingAcks {
  /** By consecutive numbers. */
  readonly #waiting = new Map<number, Waiting>();
  #first = 0;

  constructor(private readonly position: Position) {}

  /** The timestamp of the message before which the position waits. */
  get firstMs(): number {
    return this.#waiting.get(this.#first)?.timeMs ?? Infinity;
  }

  /** Keeps a change, and returns its number. It throws at the limit: a caller that waited could never acknowledge. */
  add(item: Change): number {
    const { position } = this;
    if (this.#waiting.size >= UNACKNOWLEDGED_MAX) {
      throw new ArgumentError(
        `${UNACKNOWLEDGED_MAX} messages have come since one that is not acknowledged; call ack()`,
      );
    }
    const [number, change] = [this.#first + this.#waiting.size, item.type === "passed" ? item.record : item];
    let apply = applyTo.bind(undefined, position, change);
    if (change.type === "record") {
      // Payload and header are views of a whole frame, which must not stay in memory.
      const [{ namespaceId, seq, timestamp, contentId }, { topic, contested }] = [change.header, change];
      apply = position.pass.bind(position, { header: { namespaceId, seq, timestamp, contentId }, topic, contested });
    }
    this.#waiting.set(number, {
      apply,
      timeMs: item.type === "record" ? item.header.timestamp : Infinity,
      seq: item.type === "record" ? item.header.seq : Infinity,
      addedAt: performance.now(),
      isDone: false,
    });
    if (item.type !== "record") this.acknowledge(number);
    return number;
  }

  /**
   * Warns once of each message that holds the position back for long. A batch may take long to fill, so the limit is
   * a quarter of the retention, unless acknowledgements of later messages suggest that this one was forgotten.
   */
  async watch(retentionMs: () => number, signal: AbortSignal): Promise<never> {
    for (let warned; ;) {
      await sleep(Math.min(retentionMs() / 4, OVERTAKEN_MS) / 8, signal);
      const first = this.#waiting.get(this.#first);
      if (!first || first === warned) continue;
      const heldMs = performance.now() - first.addedAt;
      const isOvertaken = (): boolean => [...this.#waiting.values()].some((each) => each.isDone && each.seq < Infinity);
      if (heldMs < retentionMs() / 4 && !(heldMs >= OVERTAKEN_MS && isOvertaken())) continue;
      warned = first;
      const what = `message ${first.seq} has not been acknowledged for ${Math.round(heldMs / 1000)} s`;
      logWarning(new Error(`${what}; a restart repeats all later messages and misses those that have expired`));
    }
  }

  /** Acknowledges one message, or all, and moves the position as far as that allows. */
  acknowledge(number?: number): void {
    for (const each of number === undefined ? this.#waiting.values() : [this.#waiting.get(number)]) {
      if (each) each.isDone = true;
    }
    for (let next; (next = this.#waiting.get(this.#first))?.isDone; this.#waiting.delete(this.#first++)) next.apply();
  }
}
