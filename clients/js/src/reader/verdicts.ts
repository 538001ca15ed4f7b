/**
 * Why a gap exists and whether it is final, for streams, saved gaps and pages of history. There is no I/O here.
 *
 * It is final if all relays that answer have deleted it, and they are all or at least two. It is confirmed, and no
 * longer asked for, if none is silent or merely presumes so, or after a wait. An erasure is final too, but still asked
 * for, if the other relays have not come that far: they never learn of the erased end of a lane.
 */

import { type Gap, isDeleted } from "../events.js";
import type { Head } from "../gateway.js";
import { covers, type Range } from "../ranges.js";
import type { MessageRecord } from "../records.js";

/** What one relay gives of some ranges of a lane, and what it says of the rest. */
export interface Answer {
  /** Verified, of the ranges, and in the order that was asked for. */
  readonly messages?: readonly MessageRecord[];
  readonly hasMore?: boolean;
  readonly expiredTo?: number;
  /** Up to here it has deleted what it does not give, perhaps before its time. */
  readonly deletedTo?: number;
  readonly erased?: readonly Range[];
  /** If it has no message of the lane: it would refuse one that is dated before this. */
  readonly windowMs?: number;
  /** What has expired there is dated up to here; 0 if it does not say. */
  readonly expiredMs?: number;
  /** It has no sign that a message above this exists. */
  readonly heldTo?: number;
}

/** One for each listed relay; undefined for one that is silent. */
export type Answers = readonly (Answer | undefined)[];

export interface Verdict {
  readonly gap: Gap;
  /** No relay need be asked for it again. */
  readonly isConfirmed?: boolean;
  /** How many relays call it deleted. */
  readonly deletedAt?: number;
  /** A relay expects the messages. */
  readonly isDisputed?: boolean;
}

type Vote = "erased" | "expired" | "evicted" | "presumed" | "behind" | "expected";

/** Returns what a relay with this head says of the sequences that it does not give. */
export function answerOfHead(head: Head): Answer {
  const { earliestSeq, contiguousSeq, messages, erased } = head;
  // The floor follows the expiry only with the next sweep.
  const expiredTo = Math.max(head.floorSeq, Math.min(contiguousSeq, earliestSeq - 1));
  return {
    expiredTo,
    // A queue deletes above its floor, and what it has deleted counts as contiguous.
    deletedTo: messages <= head.latestSeq - earliestSeq ? contiguousSeq : 0,
    erased,
    heldTo: head.latestSeq,
    expiredMs: (expiredTo === head.floorSeq && head.floorMs) || Math.max(0, head.windowStartMs - 1),
    ...(!messages && { windowMs: head.windowStartMs }),
  };
}

/** Returns what a relay says by declaring a gap. */
export function answerOfGap(gap: Gap): Answer {
  const { first, last, reason, erased } = gap;
  const deletedTo = isDeleted(gap) ? last : 0;
  return { expiredTo: reason === "expired" ? last : 0, deletedTo, erased: erased ? [[first, last]] : [] };
}

/**
 * Returns the parts of a gap that no relay has given, in order. The gap has the reason and the date that the reader's
 * relay has declared, or `missing`. Up to `waitedTo` nobody waits for a confirmation any longer.
 */
export function judge(gap: Gap, answers: Answers, waitedTo = 0): Verdict[] {
  const given = answers.flatMap((each) => each ?? []);
  const cuts = given.flatMap(({ expiredTo = 0, deletedTo = 0, heldTo = 0, erased = [] }) => [
    heldTo,
    expiredTo,
    deletedTo,
    ...erased.flatMap(([first, last]) => [first - 1, last]),
  ]);
  const ends = [...new Set([...cuts, waitedTo, gap.last])].filter((seq) => gap.first <= seq && seq <= gap.last);
  const found: Verdict[] = [];
  for (const last of ends.sort((x, y) => x - y)) {
    const before = found.at(-1);
    const votes = given.map((each) => voteOf(each, last, gap.newestMs ?? 0));
    const part = { ...gap, first: before ? before.gap.last + 1 : gap.first, last };
    const verdict = verdictOf(part, votes, answers.length, last <= waitedTo);
    if (!before || kindOf(before) !== kindOf(verdict)) found.push(verdict);
    else found[found.length - 1] = { ...verdict, gap: { ...verdict.gap, first: before.gap.first } };
  }
  return found;
}

function voteOf(
  { expiredTo = 0, deletedTo = 0, erased = [], windowMs = 0, heldTo = Infinity }: Answer,
  seq: number,
  dateMs: number,
): Vote {
  if (covers(erased, seq)) return "erased";
  if (seq <= Math.max(expiredTo, deletedTo)) return seq <= expiredTo ? "expired" : "evicted";
  // A relay that has nothing of an old lane cannot know whether it has deleted the messages or will yet get them.
  return dateMs && dateMs < windowMs ? "presumed" : seq > heldTo ? "behind" : "expected";
}

function verdictOf(declared: Gap, votes: readonly Vote[], relays: number, hasWaited: boolean): Verdict {
  const gap = declared.erased ? { ...declared, erased: false } : declared;
  const deletedAt = votes.filter((vote) => vote !== "expected" && vote !== "behind").length;
  const isDisputed = deletedAt < votes.length;
  const erased = votes.includes("erased") && votes.every((vote) => ["erased", "presumed", "behind"].includes(vote));
  if (isDisputed ? !erased : deletedAt < (hasWaited ? 1 : Math.min(2, relays))) {
    return { gap: isDeleted(gap) ? { ...gap, reason: "unanswered" } : gap, isConfirmed: false, deletedAt, isDisputed };
  }
  const reason = isDeleted(gap) ? gap.reason : votes.includes("evicted") ? "evicted" : "expired";
  const isConfirmed = !isDisputed && (hasWaited || (deletedAt === relays && !votes.includes("presumed")));
  return { gap: { ...gap, reason, ...(erased && { reason: "evicted", erased }) }, isConfirmed, deletedAt, isDisputed };
}

function kindOf({ gap, isConfirmed, isDisputed }: Verdict): string {
  return [gap.reason, !!gap.erased, isConfirmed, isDisputed].join();
}
