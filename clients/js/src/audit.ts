/**
 * Compares what a subscriber has received with the heads of its witnesses, once in each timeout.
 *
 * A head is only a claim, and what the reader's relay says of itself proves nothing. A claim that is overdue must be
 * proven by the very message, with its sequence and timestamp. The subscriber then fetches what it is owed, names its
 * relay, and moves.
 *
 * | The stream, in the last timeout | A claim that is a timeout old is overdue |
 * |---|---|
 * | waits for the application | never |
 * | was quiet | at once |
 * | was busy, so the message may be in a backlog | if the relay has since called the stream complete, or admits the lag |
 * | has been busy for a whole turn | enough to move, but the relay is not named |
 */

import { type Claim, Claims } from "./claims.js";
import { type Failover, orNothing } from "./failover.js";
import type { GapSearch } from "./gap-search.js";
import type { Gateway, LaneEnd } from "./gateway.js";
import { isUnverifiable } from "./header.js";
import type { Inbox } from "./inbox.js";
import type { Intake } from "./intake.js";
import type { Position } from "./position.js";
import { covers } from "./ranges.js";
import type { MessageRecord } from "./records.js";
import type { Senders } from "./senders.js";
import type { Stream } from "./stream.js";
import { BYTES_PER_MS_MIN } from "./uplink.js";
import { sleep } from "./wait.js";
import { type Reader, TURN_TIMEOUTS, type Witnesses } from "./witnesses.js";

/** A witness that fails to prove so many heads is not asked for a turn. */
const UNPROVEN_MAX = 4;
/** In one audit of a witness: heads looked up at the reader's relay, and proofs that bring no message. */
const LOOKUPS_MAX = 4;
const FRUITLESS_MAX = 16;
const PROVEN_MAX = 4096;

export interface AuditParts {
  readonly relays: Failover;
  readonly position: Position;
  readonly inbox: Inbox;
  readonly intake: Intake;
  readonly search: GapSearch;
  readonly senders: Senders;
  readonly stream: Stream;
  readonly witnesses: Witnesses;
  /** Called when a witness has a message of an open gap. */
  readonly refill: () => void;
}

function keyOf({ lane, latestSeq, latestTimestamp }: LaneEnd): string {
  return `${lane} ${latestSeq} ${latestTimestamp}`;
}

export class Audit implements Reader {
  readonly relays: Failover;
  readonly lanes: Position["lanes"];
  readonly #claims = new Map<Gateway, Claims>();
  /** Heads that were proven and have not moved their lane, so that each is asked for once. */
  readonly #proven = new Set<string>();
  /** For so many audits a busy stream may leave a claim unmet. It doubles, since a long backlog looks the same. */
  #patience = TURN_TIMEOUTS;

  constructor(private readonly parts: AuditParts) {
    this.relays = parts.relays;
    this.lanes = parts.position.lanes;
  }

  claimsOf(witness: Gateway): Claims {
    const claims = this.#claims.get(witness) ?? new Claims(this.#isOwed);
    this.#claims.set(witness, claims);
    return claims;
  }

  moveTo(gateway: Gateway): void {
    this.parts.stream.moveTo(gateway);
  }

  async run(): Promise<never> {
    const { relays, inbox, stream, witnesses } = this.parts;
    try {
      for (let before = relays.current; ;) {
        witnesses.add(this);
        const bytes = stream.bytes;
        await sleep(relays.failoverMs, relays.signal);
        const busy = stream.isHandling || stream.bytes - bytes >= BYTES_PER_MS_MIN * relays.failoverMs;
        const own = relays.current;
        for (const [witness, claims] of [...this.#claims]) {
          // The next relay gets its own time to deliver.
          if (own !== before) for (const claim of claims.lanes.values()) claim.audits = 0;
          if (witness !== own && own === relays.current && !inbox.isFull) await this.#audit(own, witness, busy);
        }
        before = own;
      }
    } finally {
      witnesses.delete(this);
    }
  }

  readonly #isOwed = (head: LaneEnd): boolean => {
    const { position, intake, senders } = this.parts;
    const { lane, latestSeq: seq, latestTimestamp: dateMs } = head;
    if (senders.owns(lane) === false || this.#proven.has(keyOf(head))) return false;
    const { seq: passed, timestamp, gaps } = position.of(lane);
    const reached = intake.reached(lane);
    if (!reached) return seq > 0 && dateMs > position.skippedMs;
    // A witness that keeps messages for longer may have those from before the lane began again.
    if (seq > reached) return dateMs >= timestamp || dateMs > position.horizonMs;
    if (covers(gaps, seq)) this.parts.refill();
    // A newer date at an old sequence shows a false start, or sequences that were signed again.
    return seq <= passed && !covers(gaps, seq) && timestamp > 0 && dateMs > timestamp;
  };

  async #audit(own: Gateway, witness: Gateway, busy: boolean): Promise<void> {
    const { relays, stream, search, witnesses } = this.parts;
    const claims = this.claimsOf(witness);
    const owed = claims.owed();
    const dueMs = stream.relayMs && stream.relayMs + relays.failoverMs;
    for (const claim of owed) if (!claim.audits++) claim.dueMs = dueMs;
    let [lookups, fruitless] = [0, 0];
    for (const claim of owed) {
      const { head, audits } = claim;
      if (own !== relays.current || fruitless === FRUITLESS_MAX) return;
      if (audits < 2 || !this.#isOwed(head)) continue;
      const overdue =
        !busy ||
        (claim.dueMs > 0 && stream.completeMs >= claim.dueMs) ||
        (lookups++ < LOOKUPS_MAX && (await this.#lacks(own, head)));
      if (!overdue && audits <= this.#patience) continue;

      const asked = search.message(witness, head.lane, head.latestSeq, head.latestTimestamp);
      const proof = await orNothing(asked.then((found) => found ?? null));
      if (proof && (proof.payload ?? isUnverifiable(proof.header))) {
        if (await this.#act(own, witness, claim, proof, overdue)) claims.unproven = 0;
        else fruitless++;
        claims.settle(claim);
        continue;
      }
      if (proof === null) claims.settle(claim); // it may have expired meanwhile
      if (++claims.unproven === UNPROVEN_MAX) {
        claims.discard();
        witnesses.distrust(this, witness);
      }
      return;
    }
  }

  /** Returns whether the reader's relay admits that it lacks a head. */
  async #lacks(own: Gateway, { lane, latestSeq }: LaneEnd): Promise<boolean> {
    const head = await orNothing(own.head(lane));
    return !!head && Math.max(head.latestSeq, head.floorSeq) < latestSeq;
  }

  /** Returns whether the proof was of a message that the subscriber is owed. */
  async #act(
    own: Gateway,
    witness: Gateway,
    { head }: Claim,
    proof: MessageRecord,
    overdue: boolean,
  ): Promise<boolean> {
    const { relays, position, intake, senders, stream } = this.parts;
    if (own !== relays.current || !this.#isOwed(head)) return false;
    const { lane, latestSeq: seq, latestTimestamp: newestMs } = head;
    const { timestamp, takenSeq, start } = position.of(lane);
    const ahead = seq > intake.reached(lane);
    // A new message that came out of its order says nothing of those below it.
    const isRepeat =
      position.handled.has(proof.header) && (!ahead || newestMs <= position.horizonMs || newestMs < timestamp);
    const isNew = senders.accepts(proof) && !isRepeat;
    if (isNew && !overdue) {
      this.#patience *= 2;
      return stream.leave(own, witness);
    }
    if (isNew && ahead) {
      const fetched = await intake.fetch(proof, witness);
      if (fetched) await stream.blame(own, { ...fetched, witness });
      return !!fetched;
    }
    if (this.#proven.size >= PROVEN_MAX) this.#proven.clear();
    this.#proven.add(keyOf(head));
    if (!isNew) return false;
    // The next relay sees by the position's timestamp where the lane must be read again.
    if (seq > Math.max(takenSeq, start?.seq ?? 0))
      await stream.leave(own, witness); // it was reported as a gap
    else await stream.blame(own, { witness, lane, first: seq, last: seq, topic: proof.topic.name, newestMs });
    return true;
  }
}
