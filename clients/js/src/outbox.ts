/**
 * The messages of a lane that are on their way: what is signed, sent again, signed again or given
 * up. There is no I/O here.
 *
 * Without an answer, the same bytes go again. A message or a sequence is signed a second time only
 * when every relay that may have stored the first header has said that it did not. So the network
 * never sees two messages with one sequence, and a refusal leaves no gap.
 */

import { fromHex, toHex } from "./bytes.js";
import type { Head, Verdict } from "./gateway.js";
import { decodeHeader, type Header } from "./header.js";
import { array, integer, object, string } from "./json.js";
import { covers, type Range } from "./ranges.js";

export const Code = {
  notCarried: 1001,
  sequenceGap: 1002,
  rateLimited: 1006,
  timestampInvalid: 1008,
  blobTooLarge: 1108,
  contention: 1208,
  expired: 1209,
  storeFull: 1211,
  localFault: 1212,
  uncheckable: 1214,
  catchingUp: 1215,
} as const;

/** Refusals that may end by themselves, and that another relay may not share. */
const TRANSIENT: readonly number[] = [Code.sequenceGap, Code.storeFull, Code.localFault, Code.catchingUp];
/** Final refusals that may be due to one relay's configuration. */
export const RELAY_SPECIFIC: readonly number[] = [Code.notCarried, Code.uncheckable];
/** A relay whose provider fails asks for at least this pause; one that awaits an answer for less. */
const PROVIDER_FAILING_MS = 1000;
const STALE: readonly number[] = [Code.timestampInvalid, Code.expired];
/** Relays refuse a timestamp that is further from their clock. */
const TOLERANCE_MS = 30_000;
/** From this age, a refused timestamp is blamed on the delay and not on the clock. */
const AGED_MS = 10_000;
/** How long a refused message waits for the answer of a relay that may have stored it. */
const DOUBT_MS = 15_000;
/** Beyond this many duplicates of one message, the likelier cause is a proxy that repeats requests. */
const DUPLICATES_MAX = 4;
/** A holder that no refusal removes: the message was stored, and gossip may have taken it anywhere. */
const SOME_RELAY = "";
/** Relays whose clocks are further apart do not share the lower bound of timestamps. */
const CLOCKS_APART_MS = 5000;
const QUEUES_MAX = 64;

export type Outcome = "stored" | "refused" | "unknown";

/** The topic and lane of the unsent messages in a value of the store. */
export interface Owner {
  readonly topic: string;
  readonly lane: string;
}

/** One payload on its way. */
export class Entry {
  header: Header | undefined;
  /** Times that this header was sent. */
  sendings = 0;
  /** The relays that may have stored this header without confirming it. */
  holders = new Set<string>();
  /** When it or a message of its lane was first refused while another relay might have it. */
  refusedAtMs: number | undefined;
  /** Times that it was signed again because a relay had the same bytes from another publisher. */
  duplicates = 0;
  /** The last answer. */
  verdict: Verdict | undefined;
  outcome: Outcome | undefined;
  /** What refused it, if that was no verdict. */
  cause: Error | undefined;

  constructor(
    readonly payload: Uint8Array,
    /** Its place in a queue; 0 for one of a saved outbox. */
    readonly number = 0,
  ) {}
}

export type Signed = Entry & { header: Header };
export type Sign = (payload: Uint8Array, seq: number, timestamp: number) => Header;

/** What a relay said about the lane after it refused messages. */
export interface LaneView {
  readonly relay: string;
  readonly head: Head;
  readonly holes: readonly Range[];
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
  #timestamp = 0;
  #headMs = 0;
  #offsetMs = 0;

  constructor(
    private readonly sign: Sign,
    private readonly ownClock: () => number,
    /** Whether a publisher that does not share our store may have the key. */
    private readonly keyIsShared: boolean,
    /** Relays that must have signed for a stored message; with fewer it is sent again. */
    private readonly signersMin: number,
  ) {}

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

  /** Notes the header in a refused message's slot: a relay refuses an old message before it looks there. */
  slotHas(entry: Signed, header: Header | undefined): void {
    if (header && entry.verdict && header.contentId !== entry.header.contentId) {
      entry.verdict = { ...entry.verdict, code: Code.contention };
    }
  }

  /** Continues behind a head. A lane that has expired may have begun again, and then the newer end counts. */
  follow({ latestSeq, latestTimestamp }: Pick<Head, "latestSeq" | "latestTimestamp">): void {
    const superseded = (oldMs: number, newMs: number): boolean => oldMs > 0 && oldMs < Math.min(newMs, this.expiredMs);
    if (superseded(this.#timestamp, latestTimestamp)) this.usedSeq = latestSeq;
    else if (!superseded(latestTimestamp, this.#timestamp)) this.usedSeq = Math.max(this.usedSeq, latestSeq);
    this.#timestamp = Math.max(this.#timestamp, latestTimestamp);
  }

  /** Returns what to send next. Messages get sequences only when no earlier one is open. */
  batch(countMax: number, leadMs = 0): Signed[] {
    if (!this.entries.some(isSigned)) {
      for (const [index, entry] of this.entries.slice(0, countMax).entries())
        this.#sign(entry, this.usedSeq + 1 + index, leadMs);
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
        return !verdict?.retryAfterMs && !TRANSIENT.includes(verdict?.code ?? 0);
      }
      this.usedSeq = Math.max(this.usedSeq, entry.header.seq);
      // A duplicate at the first sending is another publisher's: equal payload, same millisecond.
      if (!verdict.accepted && !entry.holders.size && this.keyIsShared) {
        if (++entry.duplicates < DUPLICATES_MAX) this.#unsign(entry);
        else entry.outcome = "unknown";
      } else if (verdict.storedBy.length < this.signersMin) entry.holders.add(SOME_RELAY);
      else entry.outcome = "stored";
      return false;
    });
  }

  /** Decides on refused messages, by the lane as it stood after their verdicts. */
  review(refused: readonly Signed[], view: LaneView): void {
    this.follow(view.head);
    this.#headMs = view.head.latestTimestamp;
    const absent = refused.filter((entry) => this.#isAbsent(entry, view));
    const open = this.entries.filter(isSigned).filter((entry) => !entry.outcome);
    const elsewhere = open.filter((entry) => [...entry.holders].some((relay) => relay !== view.relay));
    const fixedSeq = Math.max(this.usedSeq, ...elsewhere.map((entry) => entry.header.seq));

    let freeSeq = Infinity;
    for (const entry of absent) {
      const { seq } = entry.header;
      // A budget refuses all that follows in a request, also smaller messages that would fit.
      if (seq > freeSeq && entry.verdict?.code === Code.rateLimited) continue;
      if (!this.#isOutdated(entry, view)) entry.outcome = "refused";
      else if (seq <= fixedSeq) this.#sign(entry, seq);
      if (seq > fixedSeq) freeSeq = Math.min(freeSeq, seq);
    }
    for (const entry of open) if (!entry.outcome && entry.header.seq >= freeSeq) this.#unsign(entry);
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
    return this.entries.splice(0);
  }

  /** Returns what the next publisher of the lane has to know; `keepMs` is for how long after its last message. */
  save({ topic, lane }: Owner, keepMs: number): string {
    const open = this.entries.filter((entry) => !entry.outcome);
    const pending = open.map(({ header, payload, holders }) => [
      header ? toHex(header.bytes) : "",
      toHex(payload),
      holders.has(SOME_RELAY),
    ]);
    // Never sent again, but kept until the application has them back.
    const failed = this.entries.flatMap(({ outcome, payload, cause, verdict }) =>
      outcome && outcome !== "stored" ? [[outcome, toHex(payload), cause?.message ?? verdict?.reason ?? ""]] : [],
    );
    const state = { usedSeq: this.usedSeq, timestamp: this.#timestamp, signedAheadMs: this.#offsetMs };
    const unsent = pending.length + failed.length > 0 && { topic };
    return JSON.stringify({ format: 1, ...state, lane, keepMs, pending, failed, taken: [...this.taken], ...unsent });
  }

  /** Continues from `save`. Any of the relays may have stored the messages that were left. */
  restore(text: string, relays: readonly string[]): void {
    const saved = object(JSON.parse(text));
    if (saved["format"] !== 1) throw new TypeError("unknown format");
    const sameClock = Math.abs(Number(saved["signedAheadMs"] ?? 0) - this.#offsetMs) <= CLOCKS_APART_MS;
    this.follow({ latestSeq: integer(saved["usedSeq"]), latestTimestamp: sameClock ? integer(saved["timestamp"]) : 0 });
    const rows = (name: string): (readonly unknown[])[] => array(saved[name] ?? []).map(array);
    this.taken = new Map(rows("taken").map(([id, number]) => [string(id), integer(number)]));
    for (const [outcome, payload, reason] of rows("failed")) {
      const entry = new Entry(fromHex(string(payload)));
      [entry.outcome, entry.cause] = [outcome === "refused" ? outcome : "unknown", new Error(string(reason))];
      this.entries.push(entry);
    }
    for (const [header, payload, wasStored] of array(saved["pending"]).map(array)) {
      const entry = new Entry(fromHex(string(payload)));
      if (header) {
        entry.header = decodeHeader(fromHex(string(header)));
        entry.sendings = 1;
        entry.holders = new Set(wasStored ? [SOME_RELAY] : relays);
      }
      this.entries.push(entry);
    }
  }

  /** Returns true if no relay has the message and its slot is empty; handles every other case. */
  #isAbsent(entry: Signed, { relay, head, holes }: LaneView): boolean {
    const { seq } = entry.header;
    const contended = entry.verdict?.code === Code.contention;
    const taken = contended || (seq <= head.latestSeq && !covers(holes, seq));
    // Without contention, the slot may have been taken by this very message, which has expired.
    if (contended || !taken) entry.holders.delete(relay);
    if (entry.holders.size) {
      const nowMs = this.ownClock();
      // The messages of a lost request wait together, and not one after another.
      if (!entry.refusedAtMs) for (const each of this.entries) if (each.holders.size) each.refusedAtMs ??= nowMs;
      if (entry.holders.has(relay) || Math.abs(nowMs - (entry.refusedAtMs ?? nowMs)) >= DOUBT_MS) {
        entry.outcome = "unknown";
        this.usedSeq = Math.max(this.usedSeq, seq);
      }
      return false;
    }
    if (taken) {
      this.usedSeq = Math.max(this.usedSeq, seq);
      this.#unsign(entry);
    }
    return !taken;
  }

  /** Returns whether a new header may pass where this one did not. */
  #isOutdated({ header, sendings, verdict }: Signed, { head, policyHash }: LaneView): boolean {
    if (header.policyHash !== policyHash) return true;
    const nowMs = this.ownClock() + this.#offsetMs;
    const overtaken = header.timestamp < head.latestTimestamp && head.latestTimestamp <= nowMs + TOLERANCE_MS;
    const aged = sendings > 1 || Math.abs(nowMs - header.timestamp) > AGED_MS;
    return STALE.includes(verdict?.code ?? 0) && (aged || overtaken || this.headIsAtTolerance);
  }

  #sign(entry: Entry, seq: number, leadMs = 0): void {
    // Timestamps never decrease in a lane, unless they came from a clock that no relay accepted.
    const nowMs = Math.floor(this.ownClock()) + this.#offsetMs + leadMs;
    this.#timestamp = this.#timestamp > nowMs + TOLERANCE_MS ? nowMs : Math.max(this.#timestamp, nowMs);
    this.#unsign(entry);
    entry.header = this.sign(entry.payload, seq, this.#timestamp);
  }

  #unsign(entry: Entry): void {
    entry.header = entry.refusedAtMs = undefined;
    entry.sendings = 0;
    entry.holders.clear();
  }
}
