/**
 * Where a member of a group belongs. All members follow one rule, whatever each has met before, so that they meet: the
 * first relay of the list that is neither impaired nor behind. Of two that each lack messages of the other, neither is.
 *
 * Heads are only claims: a relay is behind if another shows a verified message that it lacks, and has caught up when it
 * shows that message itself.
 */

import { Comparison } from "./comparison.js";
import { type Failover, type Move, orNothing } from "../failover.js";
import type { Gateway, LaneEnd } from "../gateway.js";
import { sleep } from "../wait.js";

/**
 * For so many timeouts a relay is behind for lack of a job. After that the job is taken to be finished, or the relay
 * would never get its members back.
 */
const RECENT_PERIODS = 12;
/** How long a relay that has refused the member or forged a job is avoided; the cause may have been a proxy's fault. */
const AVOID_MS = 300_000;
/** Messages that one comparison asks a relay to show, however many its heads claim. */
const PROOFS_MAX = 4;

export class Placement {
  /** Until when each relay is no destination. */
  readonly #avoided = new Map<Gateway, number>();
  /** What each was last found to lack. */
  readonly #lags = new Map<Gateway, LaneEnd>();
  #movedAt = -Infinity;

  constructor(
    private readonly relays: Failover,
    private readonly hasJobs: () => boolean,
  ) {}

  /** Notes how a relay has failed the member: one that answers and does not serve it is avoided. */
  failed(gateway: Gateway, answers: boolean): void {
    if (answers) this.#avoided.set(gateway, performance.now() + AVOID_MS);
    else this.#avoided.delete(gateway);
  }

  /** Resolves once there is a better relay than the member's; a return to an earlier one has no reason. */
  async better(from: Gateway, signal: AbortSignal): Promise<Move> {
    const { relays } = this;
    const index = relays.all.indexOf(from);
    const [earlier, later] = [relays.all.slice(0, index), relays.all.slice(index + 1)];
    const comparison = new Comparison(relays);
    const recentMs = (): number => Date.now() - RECENT_PERIODS * relays.failoverMs;
    const lacks = (gateway: Gateway, of: Gateway, sinceMs = recentMs()): Promise<boolean> =>
      this.#lacks(gateway, of, sinceMs, signal);
    // The last move may have led to a relay that was well, and yet did not take the member.
    if (performance.now() - this.#movedAt < relays.failoverMs) await sleep(relays.failoverMs, signal);
    for (let round = 0; relays.all.length > 1; round++) {
      const trouble = (await relays.impairment(from)) ?? "";
      const first = async (
        among: readonly Gateway[],
        reason: string,
        suits: (to: Gateway, theirs: string) => Promise<boolean>,
      ): Promise<Move | undefined> => {
        for (const to of among.filter((each) => (this.#avoided.get(each) ?? 0) <= performance.now())) {
          const theirs = await relays.impairment(to);
          // The same trouble counts too, so that members meet also when all relays have it.
          if ((theirs !== "" && theirs !== trouble) || !(await orNothing(suits(to, theirs)))) continue;
          this.#movedAt = performance.now();
          return { from, to, reason };
        }
        return undefined;
      };
      let move = await first(trouble ? relays.others(from) : [], trouble, (_, theirs) => Promise.resolve(!theirs));
      if (move) return move;

      // Whether an earlier relay is ahead does not matter: the member goes there if it can.
      const witness = later[round % later.length];
      const sampledMs = recentMs();
      const sample = witness ? await comparison.sample(witness, sampledMs) : [];
      await sleep(relays.failoverMs, signal);
      const sinceMs = this.hasJobs() ? 0 : recentMs(); // older jobs may wait behind those
      move = await first(earlier, "", async (to) => !(await lacks(to, from, sinceMs)) || lacks(from, to));
      const lag = !move && witness && (await orNothing(this.#provenLag(comparison, from, witness, sample, sampledMs)));
      if (lag) {
        this.#lags.set(from, lag);
        move = await first(
          later,
          "it is behind",
          async (to) => (await this.#shows(to, lag)) && !(await lacks(to, from)),
        );
      }
      if (move) return move;
    }
    return new Promise(() => undefined);
  }

  /** Returns whether a relay lacks one of another's messages since a time. */
  async #lacks(gateway: Gateway, of: Gateway, sinceMs: number, signal: AbortSignal): Promise<boolean> {
    const comparison = new Comparison(this.relays);
    await this.relays.limits(gateway);
    const known = this.#lags.get(gateway);
    if (known && (await this.#shows(of, known, sinceMs)) && !(await this.#shows(gateway, known))) return true;
    const sample = await comparison.sample(of, sinceMs);
    if (!(await comparison.lag(gateway, sample))) return false;
    await sleep(this.relays.failoverMs, signal); // they may be on their way
    const lag = await this.#provenLag(comparison, gateway, of, sample, sinceMs);
    if (lag) this.#lags.set(gateway, lag);
    return !!lag;
  }

  /** Returns what a relay lacks of another's sample, if the other shows that message. */
  async #provenLag(
    comparison: Comparison,
    gateway: Gateway,
    of: Gateway,
    sample: readonly LaneEnd[],
    sinceMs: number,
  ): Promise<LaneEnd | undefined> {
    for (let proofs = 0; proofs < PROOFS_MAX; proofs++) {
      const lag = await comparison.lag(gateway, sample);
      if (!lag || (await this.#shows(of, lag, sinceMs))) return lag;
      sample = sample.filter((each) => each !== lag);
    }
    return undefined;
  }

  /** Returns whether a relay gives the verified message at the end of a lane. */
  async #shows(gateway: Gateway, { lane, latestSeq }: LaneEnd, sinceMs = 0): Promise<boolean> {
    const { boundNetwork } = await this.relays.knownLimits(gateway);
    const header = await orNothing(gateway.header(lane, latestSeq, boundNetwork));
    return !!header && header.timestamp >= sinceMs;
  }
}
