/**
 * The heads of a topic or of patterns at each relay. A relay may be behind its peers, for example while it refills
 * a new disk, so a subscriber looks at the others before it believes a gap or a start at "latest".
 */

import { type Failover, orNothing } from "./failover.js";
import type { Gateway, Head } from "./gateway.js";
import { CLOCKS_APART_MS, LANES_LIMIT_MAX, type LaneStart } from "./position.js";

/** Single heads asked of one relay within a timeout; for more, all heads are listed once. */
const LOOKUPS_MAX = 16;
/** A page of heads costs a relay about as much as ten single ones. */
const LANES_FOR_A_LOOKUP = 100;
/** Pages of heads that are read at least; more if the relay's limit on positions needs them. */
const PAGES_MAX = 128;
const HEADS_OF_A_PAGE = 1000;
/** A relay's heads are ignored after it has failed to back so many with a signed header. */
const UNPROVEN_MAX = 16;

type Heads = Map<string, Head>;

async function listHeads(relays: Failover, gateway: Gateway): Promise<Heads> {
  const { positionsMax } = await relays.knownLimits(gateway);
  const pagesMax = Math.max(PAGES_MAX, Math.min(positionsMax, LANES_LIMIT_MAX) / HEADS_OF_A_PAGE);
  const found: Heads = new Map();
  for (let count = 0, cursor = ""; count < pagesMax && (!count || cursor); count++) {
    const page = await gateway.heads(cursor);
    for (const head of page[0]) found.set(head.lane, head);
    cursor = page[1];
  }
  return found;
}

/** Gives heads that are at most a timeout old, with few requests however many lanes there are. */
export class RelayHeads {
  readonly #periods = new Map<Gateway, { until: number; lookups: number; listed?: Promise<Heads> }>();

  constructor(
    private readonly relays: Failover,
    /** The reader's lanes, by which it estimates the cost of a listing. */
    private readonly lanes: { readonly size: number } = { size: 0 },
  ) {}

  /** Returns undefined if the relay does not know the lane. */
  async head(gateway: Gateway, lane: string): Promise<Head | undefined> {
    let period = this.#periods.get(gateway);
    if (!period || period.until <= performance.now()) {
      period = { until: performance.now() + this.relays.failoverMs, lookups: 0 };
      this.#periods.set(gateway, period);
    }
    if (period.lookups++ < Math.max(LOOKUPS_MAX, this.lanes.size / LANES_FOR_A_LOOKUP)) return gateway.head(lane);
    return (await (period.listed ??= listHeads(this.relays, gateway))).get(lane);
  }
}

/**
 * Returns the latest date that a start can have, or undefined if no other relay tells the time. A start that a relay
 * dated tomorrow would hide the messages until then. This clock may be behind, so it alone refutes nothing.
 */
export async function latestDate(relays: Failover, claimedMs: number): Promise<number | undefined> {
  if (claimedMs <= Date.now() + CLOCKS_APART_MS) return Date.now() + CLOCKS_APART_MS;
  await relays.askOthers((gateway) => gateway.limits(Date.now));
  const times = relays.others(relays.current).flatMap(({ timeMs }) => timeMs || []);
  return times.length ? Math.max(Date.now(), Math.min(...times)) + CLOCKS_APART_MS : undefined;
}

/**
 * Returns the lanes in which another relay is ahead of the current one, and where they end; with `all`, the others too.
 */
export async function latestStarts(relays: Failover, all: boolean): Promise<Map<string, LaneStart>> {
  const others = relays.others(relays.current);
  const [own, ...listings] = await Promise.all([
    listHeads(relays, relays.current),
    ...others.map((gateway) => orNothing(listHeads(relays, gateway))),
  ]);
  const found = new Map<string, LaneStart>();
  for (const head of all ? own.values() : []) {
    found.set(head.lane, { seq: head.latestSeq, timestamp: head.latestTimestamp });
  }
  for (const [index, gateway] of others.entries()) {
    let unproven = 0;
    for (const { lane, latestSeq: seq, latestTimestamp } of listings[index]?.values() ?? []) {
      if (seq <= (found.get(lane)?.seq ?? own.get(lane)?.latestSeq ?? 0)) continue;
      // A single relay that overstated a head could make a subscriber skip future messages.
      const confirmed = listings.filter((heads) => (heads?.get(lane)?.latestSeq ?? 0) >= seq).length > 1;
      const { boundNetwork } = await relays.knownLimits(gateway);
      const timestamp = confirmed
        ? latestTimestamp
        : (await orNothing(gateway.header(lane, seq, boundNetwork)))?.timestamp;
      if (timestamp !== undefined) found.set(lane, { seq, timestamp });
      else if (gateway.http.state.silent || ++unproven === UNPROVEN_MAX) break;
    }
  }
  return found;
}
