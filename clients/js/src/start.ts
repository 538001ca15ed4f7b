/** Where a subscription starts. */

import { ArgumentError } from "./errors.js";

const COUNT_MAX = 10_000;

/** A start with the newest stored messages. */
export interface Last {
  /** How many records, 10,000 at most. */
  readonly last: number;
}

/** The members of a first `subscribe` that choose its start. */
export type StartMembers = { after: 0 | "latest" } | Last | { since: number };

export function requireCount(name: string, count: number): void {
  if (!Number.isInteger(count) || count < 1 || count > COUNT_MAX) {
    throw new ArgumentError(`${name} must be a whole number from 1 to ${COUNT_MAX}`);
  }
}

export function startMembers(start: unknown): StartMembers {
  if (start === "earliest") return { after: 0 };
  if (start === "latest") return { after: "latest" };
  if (start instanceof Date && !isNaN(start.getTime())) return { since: Math.max(1, start.getTime()) };
  const last = (start as Partial<Last> | null | undefined)?.last;
  if (last === undefined) throw new ArgumentError('start must be "earliest", "latest", { last } or a Date');
  requireCount("last", last);
  return { last };
}
