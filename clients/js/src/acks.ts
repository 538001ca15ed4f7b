/**
 * Explicit acknowledgements outside a group. A position is one point in the order of delivery. So it stops before the
 * first message that is not acknowledged, and every later change waits behind that one.
 */

import { ArgumentError, logWarning } from "./errors.js";
import type { Queued } from "./inbox.js";
import type { Passed, Position } from "./position.js";
import { sleep } from "./wait.js";

/** Signed messages and other changes that may wait; each keeps its header in memory. */
const UNACKNOWLEDGED_MAX = 250_000;
/** How long a message may stay unacknowledged without a warning while later ones are. */
const OVERTAKEN_MS = 60_000;

export type Change = Extract<Queued, { type: "passed" | "lane" | "progress" }>;

export function applyTo(position: Position, item: Change): void {
  if (item.type === "lane") position.update(item.name, item.position);
  else if (item.type === "progress") position.advance(item);
  else position.pass(item.record);
}

/** A signed message or another change. Indexes are those of a pack's records, and infinite at a message's end. */
interface Waiting {
  /** Moves the position to an index. */
  readonly apply: (index: number) => void;
  /** A message's timestamp and sequence; infinite for another change. */
  readonly timeMs: number;
  readonly seq: number;
  readonly addedAt: number;
  /** The application has got what is below the one, and acknowledged what is below the other. */
  givenTo: number;
  doneTo: number;
  /** The runs that were acknowledged above `doneTo`: the end of each by its start. */
  ahead?: Map<number, number>;
}

/** Payload and header are views of a whole frame, which must not stay in memory. */
function detached({ header: { namespaceId, seq, timestamp, contentId }, topic, contested }: Passed): Passed {
  return { header: { namespaceId, seq, timestamp, contentId }, topic, contested };
}

export class PendingAcks {
  /** By consecutive numbers. */
  readonly #waiting = new Map<number, Waiting>();
  #first = 0;
  /** The pack of which the application has got some records. */
  #open: Waiting | undefined;

  constructor(private readonly position: Position) {}

  /** The timestamp of the message before which the position waits. */
  get firstMs(): number {
    return this.#waiting.get(this.#first)?.timeMs ?? Infinity;
  }

  /** Keeps a change that needs no acknowledgement. */
  add(item: Change): void {
    const { position } = this;
    const apply =
      item.type === "passed"
        ? position.pass.bind(position, detached(item.record))
        : applyTo.bind(undefined, position, item);
    this.#append(apply, Infinity, Infinity).doneTo = Infinity;
    this.#advance();
  }

  /** Notes that the application gets a message up to an index; returns what acknowledges that part. */
  give(message: Passed, to: number): () => void {
    const { position } = this;
    const { timestamp, seq } = message.header;
    const waiting = this.#open ?? this.#append(position.passTo.bind(position, detached(message)), timestamp, seq);
    const from = waiting.givenTo;
    waiting.givenTo = to;
    this.#open = to < Infinity ? waiting : undefined;
    return () => {
      if (from > waiting.doneTo) (waiting.ahead ??= new Map()).set(from, to);
      if (from !== waiting.doneTo) return;
      for (let end: number | undefined = to; end; end = waiting.ahead?.get(end)) {
        waiting.ahead?.delete(waiting.doneTo);
        waiting.doneTo = end;
      }
      this.#advance();
    };
  }

  /** It throws at the limit: a caller that waited could never acknowledge. */
  #append(apply: Waiting["apply"], timeMs: number, seq: number): Waiting {
    const { size } = this.#waiting;
    if (size >= UNACKNOWLEDGED_MAX) {
      throw new ArgumentError(`${size} messages have come since one that is not acknowledged; call ack()`);
    }
    const waiting = { apply, timeMs, seq, addedAt: performance.now(), givenTo: 0, doneTo: 0 };
    this.#waiting.set(this.#first + size, waiting);
    return waiting;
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
      const isOvertaken = (): boolean =>
        [...this.#waiting.values()].some(
          (each) => !!each.ahead?.size || (each !== first && each.doneTo > 0 && each.seq < Infinity),
        );
      if (heldMs < retentionMs() / 4 && !(heldMs >= OVERTAKEN_MS && isOvertaken())) continue;
      warned = first;
      const what = `message ${first.seq} has not been acknowledged for ${Math.round(heldMs / 1000)} s`;
      logWarning(new Error(`${what}; a restart repeats all later messages and misses those that have expired`));
    }
  }

  /** Acknowledges all that the application has got. */
  acknowledge(): void {
    for (const each of this.#waiting.values()) {
      each.doneTo = Math.max(each.doneTo, each.givenTo);
      each.ahead?.clear();
    }
    this.#advance();
  }

  /** Moves the position as far as the acknowledgements allow. */
  #advance(): void {
    for (let next; (next = this.#waiting.get(this.#first))?.doneTo; this.#waiting.delete(this.#first++)) {
      next.apply(next.doneTo);
      if (next.doneTo < Infinity) return;
    }
  }
}
