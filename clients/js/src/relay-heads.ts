/**
 * The heads of a topic or of patterns at each relay. A relay may be behind its peers, for example while it refills
 * a new disk, so a subscriber looks at the others before it believes a gap or a start at "latest".
 */

import { type Failover, orNothing } from "./failover.js";
import { CLOCK_ERROR_MS_MAX, type Gateway, type Head } from "./gateway.js";
import { LANES_LIMIT_MAX } from "./position.js";
import type { Mark } from "./reader/actions.js";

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
 * Returns what to add to this machine's clock, given the time of the current relay. One relay alone must not move it,
 * or it could date a start tomorrow; so the relay that is nearest to this machine decides.
 */
export async function clockOffset(relays: Failover, relayMs: number): Promise<number> {
  const ownMs = relayMs && relayMs - Date.now();
  if (Math.abs(ownMs) <= CLOCK_ERROR_MS_MAX) return 0;
  if (relays.all.length < 2) return ownMs;
  await relays.askOthers((gateway) => gateway.limits(Date.now));
  const others = relays.others(relays.current).flatMap(({ timeMs, offsetMs }) => (timeMs ? offsetMs : []));
  return [ownMs, ...others].sort((x, y) => Math.abs(x) - Math.abs(y))[0] ?? 0;
}

/**
 * Returns where the lanes end at any relay. A head needs no proof if the current relay has it or two have reached it;
 * but a date in the future would hide what is published until then, so that needs two or a proof.
 */
export async function latestStarts(relays: Failover): Promise<Map<string, Mark>> {
  const gateways = [relays.current, ...relays.others(relays.current)];
  const listings = await Promise.all(
    gateways.map((gateway, index) => (index ? orNothing(listHeads(relays, gateway)) : listHeads(relays, gateway))),
  );
  const found = new Map<string, Mark>();
  for (const lane of new Set(listings.flatMap((heads) => [...(heads?.keys() ?? [])]))) {
    const heads = listings.flatMap((each) => each?.get(lane) ?? []).sort((x, y) => y.latestSeq - x.latestSeq);
    const seq = Math.max(listings[0]?.get(lane)?.latestSeq ?? 0, heads[1]?.latestSeq ?? 0);
    // Of all heads: the highest may be a liar's, with a date that lets old messages in.
    const dates = heads.map((each) => each.latestTimestamp).sort((x, y) => y - x);
    const newestMs = Math.min(dates[0] ?? 0, gateways[1] ? Date.now() : Infinity);
    if (seq) found.set(lane, { seq, timestamp: Math.max(newestMs, dates[1] ?? 0) });
  }
  for (const [index, gateway] of gateways.entries()) {
    let unproven = 0;
    for (const { lane, latestSeq: seq, latestTimestamp } of listings[index]?.values() ?? []) {
      const known = found.get(lane) ?? { seq: 0, timestamp: 0 };
      if (seq <= known.seq && latestTimestamp <= known.timestamp) continue;
      const { boundNetwork } = await relays.knownLimits(gateway);
      const timestamp = (await orNothing(gateway.header(lane, seq, boundNetwork)))?.timestamp;
      if (timestamp !== undefined)
        found.set(lane, { seq: Math.max(seq, known.seq), timestamp: Math.max(timestamp, known.timestamp) });
      else if (gateway.http.state.silent || ++unproven === UNPROVEN_MAX) break;
    }
  }
  return found;
}
