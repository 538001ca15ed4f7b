/**
 * Tells a repeat from a new message where sequences cannot. There is no I/O here.
 *
 * A sender may sign one sequence twice, so a position does not say which content of a slot was
 * handled. A relay sends both, and this drops the one that the application has had. A message that
 * is no longer remembered is repeated, and never lost.
 */

import type { Header } from "./header.js";
import { string } from "./json.js";

/** The first 8 bytes of a content id, as relays take them. */
const DIGITS = 16;

/** The ids that were added last. */
export class RecentIds {
  /** Each with its message's timestamp, if that is known. */
  readonly #ids = new Map<string, number>();
  /** Kept, because a new iterator would step over every deleted id again. */
  readonly #oldest = this.#ids.entries();
  /** Those that were added since the caller last cleared this; undefined if nobody saves them. */
  fresh: string[] | undefined;

  /** Every message that was added with a later timestamp is remembered. */
  forgottenMs = 0;

  constructor(private readonly countMax: number) {}

  /** Returns false if the message was remembered already. */
  add({ contentId, timestamp = 0 }: Pick<Header, "contentId"> & { timestamp?: number }): boolean {
    const id = contentId.slice(0, DIGITS);
    if (this.#ids.has(id)) return false;
    this.#ids.set(id, timestamp);
    this.fresh?.push(id);
    if (this.#ids.size > this.countMax) {
      const [oldest, dateMs] = this.#oldest.next().value ?? ["", 0];
      this.#ids.delete(oldest);
      this.forgottenMs = Math.max(this.forgottenMs, dateMs);
    }
    return true;
  }

  has({ contentId }: Header): boolean {
    return this.#ids.has(contentId.slice(0, DIGITS));
  }

  last(count: number): string[] {
    return [...this.#ids.keys()].slice(-count);
  }

  /** Adds ids that were joined into one text. */
  restore(joined: unknown): void {
    for (const contentId of string(joined).match(/[0-9a-f]{16}/g) ?? []) this.add({ contentId });
  }
}
