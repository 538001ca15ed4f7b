/**
 * Where a member of a group belongs. All members follow one rule, whatever each has met before, so that they meet: the
 * first relay of the list that is neither impaired nor behind. Of two that each lack messages of the other, neither is.
 *
 * The client's witness reports heads, so a member at the first relay asks nothing while it is idle. Heads are only
 * claims: a relay is behind if another shows a verified message that it lacks, and has caught up when it shows that
 * message itself. The check outlasts reconnections, which a relay could cause at will.
 */

import { Claims } from "../claims.js";
import { type Failover, type Move, orNothing } from "../failover.js";
import type { Gateway, LaneEnd } from "../gateway.js";
import { HeadPoll } from "../head-poll.js";
import { sleep } from "../wait.js";
import type { Reader, Witnesses } from "../witnesses.js";

/**
 * For so many timeouts a relay is behind for lack of a job. After that the job is taken to be finished, or the relay
 * would never get its members back.
 */
const RECENT_PERIODS = 12;
/** How long a relay that has refused the member or forged a job is avoided; the cause may have been a proxy's fault. */
const AVOID_MS = 300_000;
/** Heads that one comparison looks up, however many a relay claims. */
const LOOKUPS_MAX = 4;
/** A witness that fails to show so many messages in a row is not asked for a turn. */
const UNPROVEN_MAX = 4;

export class Placement implements Reader {
  /** Until when each relay is no destination. */
  readonly #avoided = new Map<Gateway, number>();
  /** What each was last found to lack. */
  readonly #lags = new Map<Gateway, LaneEnd>();
  readonly #claims = new Map<Gateway, Claims>();

  constructor(
    readonly relays: Failover,
    private readonly witnesses: Witnesses,
    private readonly hasJobs: () => boolean,
  ) {}

  claimsOf(witness: Gateway): Claims {
    const claims = this.#claims.get(witness) ?? new Claims((head) => head.latestTimestamp >= this.#recentMs());
    this.#claims.set(witness, claims);
    return claims;
  }

  moveTo(): void {
    // A member that followed its client's subscribers would leave the other members.
  }

  /** Notes how a relay has failed the member: one that answers and does not serve it is avoided. */
  failed(gateway: Gateway, answers: boolean): void {
    if (answers) this.#avoided.set(gateway, performance.now() + AVOID_MS);
    else this.#avoided.delete(gateway);
  }

  /** Calls `move` whenever there is a better relay than the member's; a return to an earlier one has no reason. */
  async run(move: (move: Move) => void, goesOn: () => boolean): Promise<void> {
    const { relays, witnesses } = this;
    try {
      for (let isFirst = true; goesOn(); isFirst = false) {
        const from = relays.current;
        witnesses.add(this);
        const trouble = (await relays.impairment(from)) ?? "";
        const found =
          (await this.#first(from, trouble ? relays.others(from) : [], trouble, "", () => Promise.resolve(true))) ??
          (isFirst ? undefined : ((await this.#back(from, trouble)) ?? (await this.#fromLagging(from, trouble))));
        if (found) move(found);
        await sleep(relays.failoverMs, relays.signal);
      }
    } finally {
      witnesses.delete(this);
    }
  }

  /** A relay with the `shared` trouble counts too, so that members meet also when all relays have it. */
  async #first(
    from: Gateway,
    among: readonly Gateway[],
    reason: string,
    shared: string,
    suits: (to: Gateway) => Promise<boolean>,
  ): Promise<Move | undefined> {
    for (const to of among.filter((each) => (this.#avoided.get(each) ?? 0) <= performance.now())) {
      const theirs = await this.relays.impairment(to);
      if ((theirs === "" || theirs === shared) && (await orNothing(suits(to)))) return { from, to, reason };
    }
    return undefined;
  }

  /** Whether an earlier relay is ahead does not matter: the member goes there if it can. */
  #back(from: Gateway, trouble: string): Promise<Move | undefined> {
    const { all } = this.relays;
    const sinceMs = this.hasJobs() ? 0 : this.#recentMs(); // older jobs may wait behind those
    const isAsGood = async (to: Gateway): Promise<boolean> =>
      !(await this.#lacks(to, from, sinceMs)) || this.#lacks(from, to);
    return this.#first(from, all.slice(0, all.indexOf(from)), "", trouble, isAsGood);
  }

  async #fromLagging(from: Gateway, trouble: string): Promise<Move | undefined> {
    const later = this.relays.all.slice(this.relays.all.indexOf(from) + 1);
    for (const [witness, claims] of [...this.#claims]) {
      const unmet = claims.unmet(this.relays.failoverMs);
      const heads = later.includes(witness) ? unmet.map(({ head }) => head) : [];
      const lag = await orNothing(this.#provenLag(from, witness, heads));
      if (lag === undefined) continue; // the witness would not repeat a head that is dropped
      for (const claim of unmet) if (claim.head !== lag) claims.settle(claim); // that one is tried again
      if (!lag) continue;
      this.#lags.set(from, lag);
      const isAhead = async (to: Gateway): Promise<boolean> =>
        !!(await this.#shows(to, lag)) && !(await this.#lacks(to, from));
      return this.#first(from, later, "it is behind", trouble, isAhead);
    }
    return undefined;
  }

  #recentMs(): number {
    return Date.now() - RECENT_PERIODS * this.relays.failoverMs;
  }

  /** Returns whether a relay lacks one of another's messages since a time. */
  async #lacks(gateway: Gateway, of: Gateway, sinceMs = this.#recentMs()): Promise<boolean> {
    const { relays } = this;
    const isRecent = ({ latestTimestamp }: LaneEnd): boolean => latestTimestamp >= sinceMs;
    await relays.limits(gateway);
    const known = this.#lags.get(gateway);
    if (known && isRecent(known) && !(await this.#shows(gateway, known)) && (await this.#shows(of, known))) return true;
    const heads = ((await orNothing(new HeadPoll(of).next())) ?? []).filter(isRecent);
    if (!(await this.#provenLag(gateway, of, heads))) return false;
    await sleep(relays.failoverMs, relays.signal); // it may be on its way
    const lag = await this.#provenLag(gateway, of, heads);
    if (lag) this.#lags.set(gateway, lag);
    return !!lag;
  }

  /** Returns a head that a relay admits it lacks, and whose message the witness shows; undefined if that has failed. */
  async #provenLag(gateway: Gateway, witness: Gateway, heads: LaneEnd[]): Promise<LaneEnd | false | undefined> {
    const claims = this.claimsOf(witness);
    let hasFailed = false;
    for (const head of heads.sort((x, y) => y.latestTimestamp - x.latestTimestamp).slice(0, LOOKUPS_MAX)) {
      const { latestSeq, floorSeq } = await gateway.head(head.lane);
      if (Math.max(latestSeq, floorSeq) >= head.latestSeq) continue;
      const proven = await this.#shows(witness, head);
      claims.unproven = proven ? 0 : claims.unproven + 1;
      if (proven) return head;
      hasFailed ||= proven === undefined;
      if (claims.unproven < UNPROVEN_MAX) continue;
      claims.discard();
      this.witnesses.distrust(this, witness);
      break;
    }
    return hasFailed ? undefined : false;
  }

  /** Returns whether a relay gives the verified message of a head; a claim made in advance has another date. */
  async #shows(gateway: Gateway, { lane, latestSeq, latestTimestamp }: LaneEnd): Promise<boolean | undefined> {
    const { boundNetwork } = await this.relays.knownLimits(gateway);
    return orNothing(gateway.header(lane, latestSeq, boundNetwork).then((x) => x?.timestamp === latestTimestamp));
  }
}
