/**
 * Explicit acknowledgements outside a group. A position is one point in the order of delivery. So it stops before the
 * first message that is not acknowledged, and every later change waits behind that one. There is no I/O here.
 */

import { ArgumentError } from "./errors.js";
import type { Queued } from "./inbox.js";
import type { Position } from "./position.js";

/** Messages and other changes that may wait; each keeps its header in memory. */
const UNACKNOWLEDGED_MAX = 250_000;

export type Change = Extract<Queued, { type: "record" | "passed" | "lane" | "progress" }>;

export function applyTo(position: Position, item: Change): void {
  if (item.type === "lane") position.update(item.name, item.position);
  else if (item.type === "progress") position.advance(item);
  else position.pass(item.type === "passed" ? item.record : item);
}

export class PendingAcks {
  /** By consecutive numbers. */
  readonly #waiting = new Map<number, { readonly apply: () => void; readonly timeMs: number; isDone: boolean }>();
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
      isDone: false,
    });
    if (item.type !== "record") this.acknowledge(number);
    return number;
  }

  /** Acknowledges one message, or all, and moves the position as far as that allows. */
  acknowledge(number?: number): void {
    for (const each of number === undefined ? this.#waiting.values() : [this.#waiting.get(number)]) {
      if (each) each.isDone = true;
    }
    for (let next; (next = this.#waiting.get(this.#first))?.isDone; this.#waiting.delete(this.#first++)) next.apply();
  }
}
