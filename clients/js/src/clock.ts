/**
 * The time that a publisher signs with.
 *
 * The later timestamp wins in a table, so a clock that is only a little behind would lose writes. The publisher
 * corrects its clock by as much as most of its relays contradict it. If no majority agrees, it takes the time that is
 * nearest to its own, so a single relay that answers is followed.
 */

import { type Failover, orNothing } from "./failover.js";
import { CLOCK_ERROR_MS_MAX, type Gateway } from "./gateway.js";

/** A larger correction is reported, and checked again sooner. */
export const LARGE_OFFSET_MS = 1000;
/** A clock that moves by more than this against the monotonic one was set, or the device slept. */
export const STEP_MS = 100;

export function clocksAgree(oneMs: number, otherMs: number): boolean {
  return Math.abs(oneMs - otherMs) <= CLOCK_ERROR_MS_MAX;
}

/** Returns what to add to the publisher's clock; the limits of `gateway` have just been asked for. */
export async function agreedOffsetMs(relays: Failover, gateway: Gateway): Promise<number> {
  if (!relays.all.some((each) => each.offsetMs)) return 0;
  const offsets = [gateway.offsetMs];
  await new Promise<void>((decided) => {
    const ask = async (other: Gateway): Promise<void> => {
      if ((await orNothing(relays.limits(other))) && other.timeMs) offsets.push(other.offsetMs);
      if (majority(offsets, relays.all.length, STEP_MS)) decided();
    };
    void relays.askOthers(ask).then(decided, decided);
  });
  const agreeing = majority(offsets, offsets.length, CLOCK_ERROR_MS_MAX)?.sort((one, other) => one - other);
  if (!agreeing) return byDistance(offsets)[0] ?? 0;
  const [low = 0, high = 0] = [agreeing[(agreeing.length - 1) >> 1], agreeing[agreeing.length >> 1]];
  const offsetMs = Math.max(low, Math.min(high, 0));
  // The relay in use accepts the publisher's own clock, and might refuse the time of the others.
  return gateway.offsetMs || clocksAgree(offsetMs, 0) ? offsetMs : 0;
}

/** Returns the offsets of more than half of `count` relays that agree. */
function majority(offsets: readonly number[], count: number, withinMs: number): number[] | undefined {
  return byDistance(offsets)
    .map((one) => offsets.filter((other) => Math.abs(one - other) <= withinMs))
    .find((agreeing) => 2 * agreeing.length > count);
}

function byDistance(offsets: readonly number[]): number[] {
  return [...offsets].sort((one, other) => Math.abs(one) - Math.abs(other));
}
