/**
 * The messages of a lane that are on their way: what is signed, sent again, signed again or given
 * up. There is no I/O here.
 *
 * Without an answer, the same bytes go again. A message or a sequence is signed a second time only
 * when every relay that may have stored the first header has said that it did not. So the network
 * never sees two messages with one sequence, and a refusal leaves no gap.
 *
 * A payload gets a second sequence only if `mayRenumber` allows it. A refusal without proof counts once the same
 * bytes were offered to all relays that answer, and the relay in use has repeated it. Proof that another writer has
 * taken a slot counts for the later messages too, which are signed again in their order. A refused date is proven by
 * the other's message below it with a later one.
 */

import { PACK_BYTES_MAX } from "./blob/pack.js";
import { recordCount } from "./blob/read.js";
import { fromHex, toHex } from "./bytes.js";
import { cutAgain, Entry, type SignedBlob } from "./entry.js";
import type { Head, Verdict } from "./gateway.js";
import { decodeHeader, type Header } from "./header.js";
import { array, integer, string } from "./json.js";
import { hasDeleted, isExcused, mayRenumber } from "./proof.js";
import { covers, type Range } from "./ranges.js";
import type { Milliseconds } from "./shared-address.js";
import { storedLane } from "./stored-formats.js";

export const Code = {
  notCarried: 1001,
  sequenceGap: 1002,
  policyViolation: 1003,
  rateLimited: 1006,
  timestampInvalid: 1008,
  blobTooLarge: 1108,
  contention: 1208,
  expired: 1209,
  storeFull: 1211,
  localFault: 1212,
  uncheckable: 1214,
  catchingUp: 1215,
  erased: 1216,
  tableFull: 1217,
} as const;

/** Refusals that may end by themselves, and that another relay may not share. */
const TRANSIENT: readonly number[] = [Code.sequenceGap, Code.storeFull, Code.localFault, Code.catchingUp];
/** A relay whose provider fails asks for at least this pause; one that awaits an answer for less. */
const PROVIDER_FAILING_MS = 1000;
const STALE: readonly number[] = [Code.timestampInvalid, Code.expired];
/** Relays refuse a timestamp that is further from their clock. */
const TOLERANCE_MS = 30_000;
/** From this age, a refused timestamp is blamed on the delay and not on the clock. */
const AGED_MS = 10_000;
/** How long a refused message waits for the answer of a relay that may have stored it. */
const DOUBT_MS = 15_000;
/** A twin is dated later by a random time up to this, so that it does not meet another. */
const TWIN_SPREAD_MS = 100;
/** Headers that a message remembers beside its current one. */
const EARLIER_MAX = 16;
/** A holder that no refusal removes: the message was stored, and gossip may have taken it anywhere. */
const SOME_RELAY = "";
/** Relays whose clocks are further apart do not share the lower bound of timestamps. */
const CLOCKS_APART_MS = 5000;
const QUEUES_MAX = 64;

/** The topic and lane of the unsent messages in a value of the store. */
export interface Owner {
  readonly topic: string;
  readonly lane: string;
}

export type Signed = Entry & { header: Header };
export type Sign = (entry: Entry, seq: number, timestamp: number) => SignedBlob;

/** What a relay said about the lane after it refused messages. */
export interface LaneView {
  readonly relay: string;
  /** With the sequence that is believed. */
  readonly head: Head;
  readonly policyHash: string;
}

/** Returns whether the relay cannot store the message now, though another may. */
export function isRelayTrouble({ code, retryAfterMs }: Verdict): boolean {
  return TRANSIENT.includes(code) || (code === Code.uncheckable && retryAfterMs >= PROVIDER_FAILING_MS);
}

function isSigned(entry: Entry): entry is Signed {
  return !!entry.header;
}

export class Outbox {
  /** In order. */
  entries: Entry[] = [];
  /** The highest sequence that is or may be taken, apart from those of `entries`. */
  usedSeq = 0;
  /** Of each queue, by its id, the number of the last payload that has come here. */
  taken = new Map<string, number>();
  /** Older messages have expired, as a relay said last. */
  expiredMs = 0;
  /** Whether a publisher that does not share our store signs in the lane; undefined until one has taken a slot. */
  shared: boolean | undefined;
  /** Messages that relays have called duplicates of another publisher's. */
  twins = 0;
  /** Relays that must have signed for a stored message; with fewer it is sent again. */
  signersMin = 0;
  /** The size of the largest payload that was stored. */
  largestStored = -1;
  /** Lowered when a pack is refused for its size, since relays do not announce all their limits. */
  packBytesMax = PACK_BYTES_MAX;
  /**
   * The relays of a cluster take turns with the milliseconds, since two of them would each acknowledge the equal
   * messages of two publishers, which are then one.
   */
  milliseconds: Milliseconds = [0, 1];
  /** The sequence of the first message that waits for a new header. It keeps that, as the head may be its old one. */
  #resumeSeq = 0;
  /** Of the last message that is stored. */
  #stored: Header | undefined;
  /** Of the key's headers that a relay has shown last. */
  #lastShown: Header | undefined;
  #timestamp = 0;
  #headMs = 0;
  #offsetMs = 0;

  constructor(
    private readonly sign: Sign,
    private readonly ownClock: () => number,
    /** Whether a publisher that does not share our store may have the key. */
    keyIsShared: boolean,
    /** The relays that the messages may go to. */
    private readonly relays: readonly string[],
  ) {
    if (!keyIsShared) this.shared = false;
  }

  /** Signs with a relay's time, which is ours plus the offset. */
  useClock(offsetMs: number): void {
    if (Math.abs(offsetMs - this.#offsetMs) > CLOCKS_APART_MS) this.#timestamp = 0;
    this.#offsetMs = offsetMs;
  }

  /** Whether the head is dated about as far ahead as relays allow, so that a refused timestamp may soon pass. */
  get headIsAtTolerance(): boolean {
    return Math.abs(this.#headMs - this.ownClock() - this.#offsetMs - TOLERANCE_MS) <= AGED_MS;
  }

  /** Takes the first payloads of a queue. */
  take(queueId: string, entries: Entry[]): void {
    this.entries.push(...entries);
    this.taken.delete(queueId);
    this.taken = new Map([...this.taken, [queueId, entries.at(-1)?.number ?? 0] as const].slice(-QUEUES_MAX));
  }

  /**
   * Ends the messages that no relay can have, after every relay has refused to take any. If that is `forGood`, the
   * others end too, except those of a saved outbox: no caller waits for them, and a later run may finish them.
   */
  refuse(cause: Error, forGood: boolean): void {
    for (const entry of this.entries) {
      const inDoubt = entry.holders.size > 0;
      if (entry.outcome || (inDoubt && !(forGood && entry.number))) continue;
      if (inDoubt) this.usedSeq = Math.max(this.usedSeq, entry.header?.seq ?? 0);
      [entry.outcome, entry.cause, entry.verdict] = [inDoubt ? "unknown" : "refused", cause, undefined];
    }
  }

  /** Ends some messages, by default all, without offering them to a relay. */
  withhold(code: number, cause: Error, entries = this.entries): void {
    for (const entry of entries.filter(({ outcome }) => !outcome)) {
      const inDoubt = entry.holders.size > 0;
      if (inDoubt) this.usedSeq = Math.max(this.usedSeq, entry.header?.seq ?? 0);
      entry.outcome = inDoubt ? "unknown" : "refused";
      entry.verdict = { stored: false, storedBy: [], accepted: false, code, reason: cause.message, retryAfterMs: 0 };
      entry.cause = cause;
    }
  }

  /** Notes which refused messages a relay calls overtaken; returns the sequences that it has to show. */
  slotsToRead(refused: readonly Signed[], head: Head, holes: readonly Range[]): Range | undefined {
    const seqs = refused.flatMap((entry) => {
      const { seq } = entry.header;
      const taken = entry.verdict?.code === Code.contention || (seq <= head.latestSeq && !covers(holes, seq));
      entry.slot = taken ? (hasDeleted(head, seq) ? "deleted" : "unshown") : "free";
      if (taken) return [seq, ...entry.earlier.map((each) => each.header.seq)];
      return this.shared !== false && entry.header.timestamp < head.latestTimestamp ? head.latestSeq : [];
    });
    return seqs.length ? [Math.min(...seqs), Math.max(...seqs)] : undefined;
  }

  /** Notes the key's headers that a relay has shown; undefined if it refuses to be read. */
  shown(refused: readonly Signed[], headers: readonly Header[] | undefined): void {
    const ids = new Set(headers?.map(({ contentId }) => contentId));
    const last = this.#stored;
    this.#lastShown = headers?.at(-1);
    // Another writer's clock may be behind ours, by as much as relays tolerate on both sides.
    const slackMs = this.shared === false ? 0 : 2 * TOLERANCE_MS;
    for (const entry of refused.filter(({ slot }) => slot !== "free")) {
      const own = [entry, ...entry.earlier].find(({ header }) => ids.has(header.contentId));
      const rival = headers?.find(({ seq }) => seq === entry.header.seq);
      // One that is dated before a lower message of ours is from before the lane began again.
      const isPast = rival && last && rival.seq >= last.seq && rival.timestamp + slackMs < last.timestamp;
      if (own) [entry.header, entry.payload, entry.slot] = [own.header, own.payload, "own"];
      else if (rival) entry.slot = isPast ? "deleted" : "other";
      else if (!headers) entry.slot = "unreadable";
    }
  }

  /** The messages that a relay has refused without proof. */
  get disputed(): Signed[] {
    return this.entries.filter(isSigned).filter(({ asked, outcome }) => asked.size && !outcome);
  }

  /** The highest sequence for which a relay has refused a message without proof. */
  get lastDisputedSlot(): number {
    const { disputed } = this;
    const taken = disputed.filter(({ slot, vacancy }) => isExcused(slot) && !vacancy).at(-1)?.header.seq ?? 0;
    // Another writer may have the slot below, with a later date. A relay that lacks that slot would store this message
    // ahead of the one that was sent for it from here.
    const first = this.shared === false ? undefined : disputed[0]?.header;
    return Math.max(taken, first && first.timestamp < this.#headMs ? first.seq - 1 : 0);
  }

  /** The relays to which the first message has yet to be offered, after a refusal. */
  get unasked(): string[] {
    const asked = this.entries.find(isSigned)?.asked;
    return asked?.size ? this.relays.filter((relay) => !asked.has(relay)) : [];
  }

  /** Returns whether a relay's refusal is the last word: all were asked, and it repeats it. */
  isUnanimous({ asked }: Entry, relay: string): boolean {
    return this.relays.length === 1 || (asked.has(relay) && asked.size === this.relays.length);
  }

  /** Continues behind a head. A lane that has expired may have begun again, and then the newer end counts. */
  follow({ latestSeq, latestTimestamp }: Pick<Head, "latestSeq" | "latestTimestamp">): void {
    const superseded = (oldMs: number, newMs: number): boolean => oldMs > 0 && oldMs < Math.min(newMs, this.expiredMs);
    if (superseded(this.#timestamp, latestTimestamp)) this.usedSeq = latestSeq;
    else if (!superseded(latestTimestamp, this.#timestamp)) this.usedSeq = Math.max(this.usedSeq, latestSeq);
    this.#timestamp = Math.max(this.#timestamp, latestTimestamp);
  }

  /** Cuts the packs that relays would refuse into smaller ones; call it before `batch`. */
  cut(): void {
    if (!this.entries.some(isSigned)) this.entries = this.entries.flatMap((each) => cutAgain(each, this.packBytesMax));
  }

  /** Returns what to send next. Messages get sequences only when no earlier one is open. */
  batch(countMax: number, leadMs = 0): Signed[] {
    if (!this.entries.some(isSigned)) {
      let seq = 0;
      for (const entry of this.entries.slice(0, countMax)) {
        const keeps = entry.earlier.at(-1)?.header.seq === this.#resumeSeq;
        seq = keeps ? this.#resumeSeq : Math.max(seq, this.usedSeq) + 1;
        this.#resumeSeq = keeps ? seq + 1 : 0;
        this.#sign(entry, seq, leadMs);
        // If its size is refused, nothing must be stored above it.
        if (entry.parts.length && entry.payload.length > this.largestStored) break;
      }
    }
    const batch = this.entries.filter(isSigned).slice(0, countMax);
    for (const entry of batch) entry.sendings++;
    return batch;
  }

  /** Takes a relay's verdicts; returns the refused messages that need `review`. */
  answered(batch: readonly Signed[], verdicts: readonly Verdict[], relay: string): Signed[] {
    return batch.filter((entry, index) => {
      const verdict = (entry.verdict = verdicts[index]);
      if (!verdict?.stored) {
        if (verdict?.code === Code.localFault) entry.holders.add(relay);
        if (verdict?.code === Code.erased) entry.erasure = verdict;
        entry.refusedBy.add(relay);
        return !verdict?.retryAfterMs && !TRANSIENT.includes(verdict?.code ?? 0);
      }
      this.usedSeq = Math.max(this.usedSeq, entry.header.seq);
      // A duplicate that cannot have come from here is another publisher's: equal payload, same millisecond.
      // A relay that has refused it may have lied. Once a second publisher is proven, a twin is the likelier cause.
      const ours = entry.holders.size || (!this.shared && [...entry.refusedBy].some((each) => each !== relay));
      if (verdict.accepted || ours || this.shared === false) this.#isStored(entry);
      else {
        entry.slot = "twin";
        if (!this.#renumbers(entry, this.isUnanimous(entry, relay))) entry.outcome = "unknown";
      }
      return false;
    });
  }

  /** Decides on refused messages, by the lane as it stood after their verdicts. */
  review(refused: readonly Signed[], view: LaneView): void {
    this.follow(view.head);
    this.#headMs = view.head.latestTimestamp;
    const absent = refused.filter((entry: Entry) => {
      if (!isSigned(entry)) return false; // it follows one that has lost its slot
      const isAbsent = this.#isAbsent(entry, view.relay);
      const hasLost = entry.slot === "other" || (isExcused(entry.slot) && entry.verdict?.code === Code.contention);
      // `#isAbsent` may have taken its signature, which the narrowed type denies.
      if (hasLost && !(entry as Entry).header) this.#unsignBehind(entry, refused, view.relay);
      return isAbsent;
    });
    const open = this.entries.filter(isSigned).filter((entry) => !entry.outcome);
    const elsewhere = open.filter((entry) => [...entry.holders].some((relay) => relay !== view.relay));
    const fixedSeq = Math.max(this.usedSeq, ...elsewhere.map((entry) => entry.header.seq));

    let freeSeq = Infinity;
    for (const entry of absent) {
      const { seq } = entry.header;
      // A budget refuses all that follows in a request, also smaller messages that would fit.
      if (seq > freeSeq && entry.verdict?.code === Code.rateLimited) continue;
      if (!this.#isOutdated(entry, view) && (seq <= fixedSeq || !this.#shrinks(entry))) entry.outcome = "refused";
      else if (seq <= fixedSeq) this.#sign(entry, seq);
      if (seq > fixedSeq) freeSeq = Math.min(freeSeq, seq);
    }
    for (const entry of open.filter(({ outcome, header }) => !outcome && header.seq >= freeSeq)) {
      if (entry.erasure) [entry.outcome, entry.verdict] = ["refused", entry.erasure];
      else this.#unsign(entry);
    }
    if (freeSeq < Infinity) this.#resumeSeq = freeSeq;
  }

  /** Removes and returns the messages that have an outcome. */
  drain(): Entry[] {
    const ended = this.entries.filter((entry) => entry.outcome);
    this.entries = this.entries.filter((entry) => !entry.outcome);
    return ended;
  }

  /** Removes and returns all messages, without their headers. */
  abandon(): Entry[] {
    for (const entry of this.entries) if (entry.outcome !== "stored") this.#unsign(entry);
    this.taken.clear();
    this.#resumeSeq = 0;
    return this.entries.splice(0);
  }

  /** Returns what the next publisher of the lane has to know; `keepMs` is for how long after its last message. */
  save({ topic, lane }: Owner, keepMs: number): string {
    const open = this.entries.filter((entry) => !entry.outcome);
    const pending = open.map(({ header, payload, holders, clear }) => [
      header ? toHex(header.bytes) : "",
      toHex(payload),
      holders.has(SOME_RELAY),
      // The next publisher may have to encrypt it for another key.
      ...(clear ? [toHex(clear)] : []),
    ]);
    // Never sent again, but kept until the application has them back.
    const failed = this.entries.flatMap(({ outcome, payload, clear = payload, cause, verdict }) =>
      outcome && outcome !== "stored" ? [[outcome, toHex(clear), cause?.message ?? verdict?.reason ?? ""]] : [],
    );
    const state = { usedSeq: this.usedSeq, timestamp: this.#timestamp, signedAheadMs: this.#offsetMs };
    const unsent = pending.length + failed.length > 0 && { topic };
    return JSON.stringify({ format: 1, ...state, lane, keepMs, pending, failed, taken: [...this.taken], ...unsent });
  }

  /** Continues from `save`. Any of the relays may have stored the messages that were left. */
  restore(text: string): void {
    const saved = storedLane(text);
    const sameClock = Math.abs(Number(saved["signedAheadMs"]) - this.#offsetMs) <= CLOCKS_APART_MS;
    this.follow({ latestSeq: integer(saved["usedSeq"]), latestTimestamp: sameClock ? integer(saved["timestamp"]) : 0 });
    const rows = (name: string): (readonly unknown[])[] => array(saved[name]).map(array);
    this.taken = new Map(rows("taken").map(([id, number]) => [string(id), integer(number)]));
    for (const [outcome, payload, reason] of rows("failed")) {
      const entry = new Entry(fromHex(string(payload)));
      [entry.outcome, entry.cause] = [outcome === "refused" ? outcome : "unknown", new Error(string(reason))];
      this.entries.push(entry);
    }
    for (const [header, payload, wasStored, clear] of rows("pending")) {
      const entry = new Entry(fromHex(string(payload)));
      if (clear !== undefined) entry.clear = fromHex(string(clear));
      if (header) {
        entry.header = decodeHeader(fromHex(string(header)));
        entry.sendings = 1;
        entry.holders = new Set(wasStored ? [SOME_RELAY] : this.relays);
      }
      this.entries.push(entry);
    }
  }

  /** Returns whether a refused pack is to be cut again; a limit holds for later ones too. */
  #shrinks(entry: Signed): boolean {
    const { payload, verdict } = entry;
    // Its changes and deletions may fit.
    if (verdict?.code === Code.tableFull) return (entry.mustUnpack = recordCount(payload) > 1);
    const isRate = verdict?.code === Code.rateLimited;
    if (!isRate && verdict?.code !== Code.blobTooLarge) return false;
    const shrinks = recordCount(payload) > 1;
    // Whatever was stored before: the limit may have been lowered, or be another relay's.
    if (shrinks) [this.packBytesMax, this.largestStored] = [Math.min(payload.length >> 1, this.packBytesMax), -1];
    else if (isRate) this.packBytesMax = PACK_BYTES_MAX; // a budget is used up, which says nothing of later packs
    return shrinks;
  }

  #isStored(entry: Signed): void {
    entry.asked.clear();
    if ((entry.verdict?.storedBy.length ?? 0) < this.signersMin) entry.holders.add(SOME_RELAY);
    else [entry.outcome, this.#stored] = ["stored", entry.header];
  }

  /** Takes a message's sequence away if the rule allows it; returns whether it has. */
  #renumbers(entry: Signed, unanimous: boolean): boolean {
    const { slot, header } = entry;
    if (entry.erasure || !mayRenumber(slot, unanimous, entry.unproven, this.shared)) return false;
    this.usedSeq = Math.max(this.usedSeq, header.seq);
    if (slot !== "other") entry.unproven++;
    if (slot === "twin") {
      this.twins++;
      const laterMs = Math.ceil(Math.random() * TWIN_SPREAD_MS);
      this.#timestamp = Math.max(this.#timestamp, header.timestamp + laterMs);
    } else if (slot !== "deleted") this.shared ??= true;
    this.#unsign(entry);
    entry.earlier = [];
    return true;
  }

  /** Later messages follow one that another writer has displaced, or they would overtake it with their sequences. */
  #unsignBehind(displaced: Entry, refused: readonly Entry[], relay: string): void {
    for (const entry of this.entries.slice(this.entries.indexOf(displaced) + 1)) {
      const isOwn = entry.slot === "own" && refused.includes(entry);
      const isDenied = entry.verdict?.code === Code.sequenceGap || entry.verdict?.code === Code.contention;
      // Within one run no request has had it without the displaced one, which no relay has; and a relay stores
      // nothing behind a message that has lost its slot.
      const wasBehind = [displaced, entry].every((each) => each.number);
      const lacks = (each: string): boolean => (each === relay && isDenied) || (wasBehind && each !== SOME_RELAY);
      const mayBeHeld = ![...entry.holders].every(lacks);
      if (entry.outcome || entry.erasure || isOwn || mayBeHeld) continue;
      if (displaced.slot !== "other" && isSigned(entry)) entry.unproven++;
      this.#unsign(entry);
      entry.earlier = [];
    }
  }

  /** Returns true if no relay has the message and its slot is empty; handles every other case. */
  #isAbsent(entry: Signed, relay: string): boolean {
    const { slot, holders, verdict, header } = entry;
    // Without contention, the slot may have been taken by this very message, which has expired.
    const contended = slot === "other" || verdict?.code === Code.contention;
    if (slot === "free" || contended) holders.delete(relay);
    if (slot === "free") entry.vacancy = verdict;
    const lastWord = this.isUnanimous(entry, relay) || this.#isDatedTooEarly(entry);
    if (slot !== "free" && !holders.size && this.#renumbers(entry, lastWord && !entry.vacancy)) return false;
    entry.asked.add(relay);
    if (slot !== "own" && holders.size && !holders.has(relay)) {
      const nowMs = this.ownClock();
      // The messages of a lost request wait together, and not one after another.
      if (!entry.refusedAtMs) for (const each of this.entries) if (each.holders.size) each.refusedAtMs ??= nowMs;
      if (Math.abs(nowMs - (entry.refusedAtMs ?? nowMs)) < DOUBT_MS) return false;
    } else if (!lastWord) {
      entry.sendings--; // asking another relay has not made it old
      return false;
    } else if (slot !== "own" && entry.vacancy && !holders.size) {
      entry.verdict = entry.erasure ?? entry.vacancy;
      return true;
    }
    this.usedSeq = Math.max(this.usedSeq, header.seq);
    if (slot === "own" && verdict) {
      entry.verdict = { ...verdict, stored: true };
      this.#isStored(entry);
    } else entry.outcome = "unknown";
    return false;
  }

  /** Returns whether a relay has proven that a message needs the date of its head. */
  #isDatedTooEarly({ header, slot, holders, verdict }: Signed): boolean {
    const proof = this.#lastShown;
    if (verdict?.code !== Code.timestampInvalid || slot !== "free" || holders.size || !proof) return false;
    return proof.seq < header.seq && header.timestamp < proof.timestamp && this.#headReaches(proof.timestamp);
  }

  /** Returns whether the head is dated at or after a time, and not so far ahead that relays would refuse its date. */
  #headReaches(timeMs: number): boolean {
    return timeMs <= this.#headMs && this.#headMs <= this.ownClock() + this.#offsetMs + TOLERANCE_MS;
  }

  /** Returns whether a new header may pass where this one did not. */
  #isOutdated({ header, sendings, verdict, erasure }: Signed, { policyHash }: LaneView): boolean {
    if (header.policyHash !== policyHash) return !erasure;
    const overtaken = this.#headReaches(header.timestamp + 1);
    const aged = sendings > 1 || Math.abs(this.ownClock() + this.#offsetMs - header.timestamp) > AGED_MS;
    return STALE.includes(verdict?.code ?? 0) && (aged || overtaken || this.headIsAtTolerance);
  }

  #sign(entry: Entry, seq: number, leadMs = 0): void {
    // Timestamps never decrease in a lane, unless they came from a clock that no relay accepted.
    const nowMs = Math.floor(this.ownClock()) + this.#offsetMs + leadMs;
    this.#timestamp = this.#timestamp > nowMs + TOLERANCE_MS ? nowMs : Math.max(this.#timestamp, nowMs);
    const [remainder, modulus] = this.milliseconds;
    if (this.shared !== false) this.#timestamp += (remainder + modulus - (this.#timestamp % modulus)) % modulus;
    this.#unsign(entry);
    Object.assign(entry, this.sign(entry, seq, this.#timestamp));
  }

  #unsign(entry: Entry): void {
    const { header, payload } = entry;
    if (header && entry.refusedBy.size)
      entry.earlier = [...entry.earlier.slice(0, EARLIER_MAX - 1), { header, payload }];
    entry.header = entry.refusedAtMs = entry.vacancy = undefined;
    entry.refusedBy.clear();
    entry.asked.clear();
    entry.sendings = 0;
    entry.holders.clear();
  }
}
