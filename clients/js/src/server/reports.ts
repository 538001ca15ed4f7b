/**
 * `Reports`: a member's acknowledgements, which it sends on each connection until a relay has saved them.
 * Acknowledgements that follow each other share a report, in which a pack's records are the bits of one number.
 */

import { recordId } from "../blob/pack.js";
import type { JsonObject } from "../json.js";
import type { Message } from "../message.js";

/** Half of the largest window, so that the relay sends more jobs while the rest run. */
const ACKS_MAX = 256;
/** A handler that never waits keeps the event loop from sending a report, so the next acknowledgement does. */
const LINGER_MS = 5;

interface Report {
  /** The content id of each job, and its index if it is a record. */
  readonly acks: (readonly [string, number | undefined])[];
  /** Whether somebody waits for it; otherwise the relay saves it with others. */
  sync: boolean;
}

export class Reports {
  /** How many acknowledgements no relay has saved. */
  unsavedAcks = 0;
  /** The report of the last acknowledgement for which nobody has waited. */
  lastUnawaited = 0;
  readonly #unsaved = new Map<number, Report>();
  #lastId = 0;
  /** The last report, until it is sent. */
  #open: Report | undefined;
  #openedAt = 0;

  constructor(private readonly send: (report: JsonObject) => void) {}

  /** Asks the relay to save all that it was sent; returns the number that `saved` will confirm. */
  sync(): number {
    this.flush();
    this.#begin().sync = true;
    this.flush();
    return this.#lastId;
  }

  /** Sends an acknowledgement, perhaps with later ones; returns a number as `sync` does. */
  ack({ header, packed, index }: Message, isAwaited: boolean): number {
    const flush = (): void => {
      this.flush();
    };
    if (isAwaited && !this.#open?.sync) queueMicrotask(flush);
    else if (!this.#open) setImmediate(flush);
    const report = this.#open ?? this.#begin();
    report.sync ||= isAwaited;
    if (!isAwaited) this.lastUnawaited = this.#lastId;
    this.unsavedAcks++;
    const count = report.acks.push([header.contentId, packed ? index : undefined]);
    if (count >= ACKS_MAX || performance.now() - this.#openedAt > LINGER_MS) flush();
    return this.#lastId;
  }

  /** Sends the acknowledgements that wait for others. */
  flush(): void {
    const report = this.#open;
    this.#open = undefined;
    if (report) this.#send(this.#lastId, report);
  }

  /** Sends all that are not saved to a relay that has just been joined. */
  repeat(): void {
    this.#open = undefined;
    for (const [id, report] of this.#unsaved) this.#send(id, report);
  }

  /** Takes the relay's confirmation of all reports up to one. */
  saved(lastId: number): void {
    for (const [id, report] of this.#unsaved) {
      if (id > lastId || report === this.#open) break;
      this.#unsaved.delete(id);
      this.unsavedAcks -= report.acks.length;
    }
  }

  isSaved(id: number): boolean {
    return !this.#unsaved.has(id);
  }

  #begin(): Report {
    this.#open = { acks: [], sync: false };
    this.#openedAt = performance.now();
    this.#unsaved.set(++this.#lastId, this.#open);
    return this.#open;
  }

  #send(id: number, { acks, sync }: Report): void {
    const ack: string[] = [];
    const bits = new Map<string, bigint>();
    for (const [contentId, index] of acks) {
      if (index === undefined) {
        ack.push(contentId);
        continue;
      }
      const packId = recordId(contentId, index);
      bits.set(packId, (bits.get(packId) ?? 0n) | (1n << BigInt(index)));
    }
    const ackRecords = Object.fromEntries(bits.entries().map(([packId, each]) => [packId, each.toString(16)]));
    this.send({ id, sync, ...(ack.length > 0 && { ack }), ...(bits.size > 0 && { ackRecords }) });
  }
}
