/**
 * What a sender believes of a relay. There is no I/O here.
 *
 * A relay keeps what it is sent, whatever it answers. If its word made a sender sign a payload with a second sequence,
 * readers would get two valid messages. Proof is a header that the sender's own key has signed. An honest relay
 * sometimes has none; these rules then lose no message. client/core/lanes/proof.py has them in words.
 */

import type { Head } from "./gateway.js";
import { covers } from "./ranges.js";

/** Beyond so many duplicates of one message, the likelier cause is a proxy that repeats requests. */
const TWINS_MAX = 32;
/** How far one relay's head may be ahead of the others, when none has proof. */
const LEAD_MAX = 65_536;

/** What a relay that has not accepted a message shows of its slot. */
export type Slot =
  | "free"
  | "other" // a message of this key that was not signed here for this payload
  | "own" // a header that was
  | "twin" // it had these bytes before it got them from here, it says
  | "unreadable" // taken, it says, and it refuses to be read
  | "deleted" // taken, it says, by a message that it no longer has
  | "unshown"; // taken, it says, and it has no reason to show nothing

/** Returns whether an honest relay may say so of a slot that is taken. */
export function isExcused(slot: Slot): boolean {
  return slot === "unreadable" || slot === "deleted";
}

/**
 * Returns whether a payload that a relay has got may be signed with another sequence.
 *
 * @param unanimous Every relay that answers has refused the same bytes, and none found the slot free.
 * @param unproven Times that the payload was renumbered without proof.
 * @param shared Whether another publisher signs in the lane; undefined if that is not known.
 */
export function mayRenumber(slot: Slot, unanimous: boolean, unproven: number, shared: boolean | undefined): boolean {
  if (slot === "other") return true;
  if (shared === false) return false;
  // The other relays have the bytes by now, whoever sent them first. If there are any, the sender goes on at one of
  // them after the second time.
  if (slot === "twin") return unproven < (shared ? TWINS_MAX : unanimous ? 1 : 2);
  // The slot after a head has not had the time to expire.
  if (slot === "deleted") return unanimous && (shared ?? !unproven);
  return slot === "unreadable" && unanimous;
}

/**
 * Returns the sequence after which to continue.
 *
 * @param proven The highest that the sender knows itself, or has seen a signed header of.
 * @param claims The heads of the ready relays that have answered, proven or not.
 */
export function believedEnd(proven: number, claims: readonly number[]): number {
  const [highest = 0, second = 0] = [...claims].sort((x, y) => y - x);
  if (claims.length < 2) return Math.max(proven, highest);
  // Two relays are beyond all proof, or one stands against one: so there is none to be had. The highest is then the
  // safe choice, because a gap loses no message.
  const lacksProof = second > proven || (!proven && claims.length === 2);
  return lacksProof && highest - second <= LEAD_MAX ? highest : Math.max(proven, second);
}

/** Returns whether a relay's head says that it no longer serves a sequence. */
export function hasDeleted(head: Head, seq: number): boolean {
  return (
    !head.earliestSeq ||
    head.latestTimestamp < head.windowStartMs ||
    seq <= head.floorSeq ||
    seq < head.earliestSeq ||
    covers(head.erased, seq)
  );
}
