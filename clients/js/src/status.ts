/**
 * Whether a client is well, for a service's readiness probe. A relay is asked each time: an idle publisher or a
 * subscriber with a full inbox would not notice an outage, and a service that is not ready gets no traffic.
 */

import type { Connection } from "./connection.js";
import { describe, RefusedError, requirePositive } from "./errors.js";
import { Http } from "./http.js";
import { probeRelay } from "./probe.js";
import { waitUpTo } from "./wait.js";

export interface ClientStatus {
  /**
   * A relay has just accepted its token, and none of its subscriptions is interrupted. A relay interrupts those that it
   * cannot serve.
   */
  readonly connected: boolean;
  /** When the outage was first noticed. */
  readonly disconnectedSince: Date | undefined;
  /** Why it is not connected; otherwise empty. */
  readonly reason: string;
  /**
   * The age of the oldest message that is being handled or waits for that; 0 if there is none. A client gives that of
   * its slowest subscriber. Undefined without a subscriber, and in a group, whose backlog the relay reports.
   */
  readonly lagMs: number | undefined;
  /**
   * Why the relay that serves a subscription may lack messages, for example because it hears none of its peers; absent
   * if it reports no trouble. The lag cannot include such messages.
   */
  readonly impaired?: string;
}

export type Outage = readonly [sinceMs: number, reason: string];

/** What a subscriber, a member or a client knows of itself. */
export class Health {
  outage: Outage | undefined;

  constructor(
    /** Returns the relay that is in use, and the service that is needed of it. */
    readonly use?: () => readonly [Http, string],
    readonly lagMs?: () => number,
  ) {}

  /** Returns what that relay has last said against the service; empty if nothing. */
  impairment(): string {
    const [http, service = ""] = this.use?.() ?? [];
    const reason = http?.state.probe.impairment(service);
    return http && reason ? `${http.url}: ${reason}` : "";
  }

  /** Notes a failure; the first since `outage` was cleared sets its time. */
  fail(error: unknown): void {
    this.outage = [this.outage?.[0] ?? Date.now(), describe(error)];
  }
}

export const CLOSED = "it is closed";
export const healthOf = new WeakMap<object, Health | undefined>();

/** Returns the status of a connection together with some of its users. */
export async function readStatus(relay: Connection, users: readonly object[], timeoutMs = 2000): Promise<ClientStatus> {
  requirePositive({ timeoutMs });
  const known = users.flatMap((each) => healthOf.get(each) ?? []);
  const inUse = known.map((each) => each.use?.()[0].url);
  const failed = await probe(relay, inUse, timeoutMs);
  const outages = [failed, ...known.map((each) => each.outage)];
  // No outage: the last relay that is left is impaired too, and its readers must stay ready.
  const impaired = known.map((each) => each.impairment()).find(Boolean);
  const [outage] = outages.filter((x) => !!x).sort((x, y) => x[0] - y[0]);
  const lags = known.flatMap((each) => each.lagMs?.() ?? []);
  return {
    connected: !outage,
    disconnectedSince: outage && new Date(outage[0]),
    reason: (failed ?? outage)?.[1] ?? "",
    // Whatever was published during an outage waits too.
    lagMs: lags.length ? Math.max(outage ? Date.now() - outage[0] : 0, ...lags) : undefined,
    ...(impaired ? { impaired } : {}),
  };
}

async function probe(relay: Connection, inUse: readonly unknown[], timeoutMs: number): Promise<Outage | undefined> {
  const [stop, askedMs] = [new AbortController(), Date.now()];
  const all = relay.urls.map((url) => new Http(url, relay, "", stop.signal));
  let reason = `no relay has answered within ${timeoutMs} ms`;
  const ask = async (http: Http): Promise<void> => {
    await probeRelay(http, true).catch((error: unknown) => {
      if (error instanceof RefusedError && error.status === 429) return; // a rate only slows the client
      reason &&= describe(error);
      throw error;
    });
    reason = "";
  };
  const [answers, startedAt] = [all.map(ask), performance.now()];
  await waitUpTo(timeoutMs, Promise.allSettled([Promise.any(answers)]));
  // The relay in use may not be the fastest, and only its own answer says whether it is impaired.
  const used = answers.filter((_, index) => inUse.includes(all[index]?.url));
  await waitUpTo(timeoutMs / 4 - (performance.now() - startedAt), Promise.allSettled(used));
  stop.abort();
  for (const { state } of reason ? [] : all) state.probe.unansweredMs = undefined;
  return reason ? [Math.max(...all.map(({ state }) => (state.probe.unansweredMs ??= askedMs))), reason] : undefined;
}
