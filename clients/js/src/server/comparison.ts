/** Finds a lane in which a worker's relay admits that it lacks what another has. */

import { type Failover, orNothing } from "../failover.js";
import type { Gateway, LaneEnd } from "../gateway.js";
import { HeadPoll } from "../head-poll.js";

/** Lanes that one check looks up at the reader's relay. */
const LOOKUPS_MAX = 4;
const CONFIRMED_MAX = 1024;

export class Comparison {
  readonly #polls = new Map<Gateway, HeadPoll>();
  /** What look-ups have found, so that the next ones reach other lanes. */
  readonly #confirmed = new Map<string, number>();

  constructor(private readonly relays: Failover) {}

  /** Returns lanes of a relay to compare, dated `sinceMs` or later, the latest changes first; none if it is away. */
  async sample(gateway: Gateway, sinceMs = 0): Promise<LaneEnd[]> {
    const found = gateway.http.state.silent ? undefined : await orNothing(this.#sample(gateway));
    if (!found) this.#polls.delete(gateway); // its cursors may not outlast a restart
    return found?.filter((each) => each.latestTimestamp >= sinceMs) ?? [];
  }

  async #sample(gateway: Gateway): Promise<LaneEnd[]> {
    await (this.#polls.has(gateway) ? this.relays.knownLimits(gateway) : this.relays.limits(gateway));
    const poll = this.#polls.get(gateway) ?? new HeadPoll(gateway);
    this.#polls.set(gateway, poll);
    return poll.next();
  }

  /** Returns a lane of another's sample that a relay lacks; throws if it does not answer. */
  async lag(gateway: Gateway, sample: readonly LaneEnd[]): Promise<LaneEnd | undefined> {
    let lookups = 0;
    for (const each of sample) {
      const key = each.lane + gateway.http.url;
      if (each.latestSeq <= (this.#confirmed.get(key) ?? 0)) continue;
      const { latestSeq, floorSeq } = await gateway.head(each.lane);
      const held = Math.max(latestSeq, floorSeq);
      if (held < each.latestSeq) return each;
      if (this.#confirmed.size >= CONFIRMED_MAX) this.#confirmed.clear();
      this.#confirmed.set(key, held);
      if (++lookups === LOOKUPS_MAX) break;
    }
    return undefined;
  }
}
