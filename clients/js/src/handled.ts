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
  readonly #ids = new Set<string>();
  /** Kept, because a new iterator would step over every deleted id again. */
  readonly #oldest = this.#ids.values();
  /** Those that were added since the caller last cleared this; undefined if nobody saves them. */
  fresh: string[] | undefined;

  constructor(private readonly countMax: number) {}

  /** Returns false if the message was remembered already. */
  add({ contentId }: Pick<Header, "contentId">): boolean {
    const id = contentId.slice(0, DIGITS);
    if (this.#ids.has(id)) return false;
    this.#ids.add(id);
    this.fresh?.push(id);
    if (this.#ids.size > this.countMax) this.#ids.delete(this.#oldest.next().value ?? "");
    return true;
  }

  has({ contentId }: Header): boolean {
    return this.#ids.has(contentId.slice(0, DIGITS));
  }

  /** Whether an id may have been forgotten. */
  get isFull(): boolean {
    return this.#ids.size >= this.countMax;
  }

  last(count: number): string[] {
    return [...this.#ids].slice(-count);
  }

  /** Adds ids that were joined into one text. */
  restore(joined: unknown): void {
    for (const contentId of string(joined ?? "").match(/[0-9a-f]{16}/g) ?? []) this.add({ contentId });
  }
}
