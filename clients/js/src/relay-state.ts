/** What all publishers and subscribers of one `connect` know about a relay. It is never saved. */

import type { Connection } from "./connection.js";
import type { JsonObject } from "./json.js";
import { type HttpAnswer, impairmentOf } from "./responses.js";
import { SharedAddress } from "./shared-address.js";
import { Uplink } from "./uplink.js";

const SLOWDOWN_MAX = 16;
const SLOWDOWN_LASTS_MS = 300_000;
const SILENCE_LASTS_MS = 60_000;

const states = new WeakMap<Connection, Map<string, RelayState>>();

/** Whether a relay of this `connect` has ever answered, so that its address and the token were right. */
export function hasAnswered(connection: Connection, apartFrom?: RelayState): boolean {
  return [...(states.get(connection)?.values() ?? [])].some((each) => each !== apartFrom && each.probe.last);
}

/** An answer to the request for a relay's limits. */
export interface Probed {
  readonly answer: HttpAnswer;
  /** Its body. */
  readonly limits: JsonObject;
  /** By `performance.now`. */
  readonly askedAt: number;
  /** The same moment by `steadyMs`. */
  readonly askedSteadyMs: number;
  readonly token: string;
}

/** What the requests of `probeRelay` have found. */
export class ProbeState {
  /** Undefined until the relay has answered. */
  last: Probed | undefined;
  /** Whether the last request has no such answer. */
  failing = false;
  /** By `Date.now`, when the first request since the last answer was made. */
  unansweredMs: number | undefined;
  /** Whether the relay has failed for some publisher or subscriber since that answer. */
  outdated = false;
  /** The request that is under way. */
  running: { result: Promise<Probed>; stop: AbortController; waiters: number } | undefined;
  /** What the relay has last pushed of its impairments, while the socket that watches them is open. */
  pushed: JsonObject | undefined;
  /** The last impairment that the application was warned of since the relay was healthy. */
  #warnedOf = "";

  succeeded(probed: Probed): Probed {
    if (!probed.limits["impaired"]) this.#warnedOf = "";
    this.failing = this.outdated = false;
    this.unansweredMs = undefined;
    return (this.last = probed);
  }

  push(fitness: JsonObject): void {
    if (!fitness["impaired"]) this.#warnedOf = "";
    this.pushed = fitness;
  }

  /** Returns why the relay has last called a service impaired; empty if it has not. */
  impairment(service: string): string {
    return impairmentOf(this.pushed ?? this.last?.limits ?? {}, service);
  }

  /** Returns whether the application has yet to be warned of an impairment, and notes that it will be. */
  needsWarning(reason: string): boolean {
    return this.#warnedOf !== (this.#warnedOf = reason);
  }
}

export class RelayState {
  readonly probe = new ProbeState();
  readonly uplink = new Uplink();
  readonly address = new SharedAddress();
  /** Of the first relay: the topics that its firm has called shared while the client published to them. */
  readonly sharedTopics = new Set<string>();
  /** Whether the application has been warned that its clock differs from this relay's. */
  warnedOfClock = false;
  /** Likewise, that it refuses its token. */
  warnedOfToken = false;
  /** Whether a socket has ever opened. */
  hasStreamed = false;
  /** How many sockets in a row have not opened although the relay answered by HTTP. */
  failedUpgrades = 0;
  /** Counts what has arrived for subscriptions and members. */
  receivedBytes = 0;
  #slowdown = 1;
  #stalledAt = -Infinity;
  #answered = true;

  static of(connection: Connection, url: string): RelayState {
    const known = states.get(connection) ?? new Map(connection.urls.map((each) => [each, new RelayState()]));
    states.set(connection, known);
    return known.get(url) ?? new RelayState();
  }

  /** The factor of the timeout. It doubles after a timeout, so that a slow relay gets through. */
  get slowdown(): number {
    return performance.now() - this.#stalledAt < SLOWDOWN_LASTS_MS ? this.#slowdown : 1;
  }

  /** Whether it has timed out lately. It is then tried last, and left out of optional questions. */
  get silent(): boolean {
    return !this.#answered && performance.now() - this.#stalledAt < SILENCE_LASTS_MS;
  }

  /** Whether a failure is an outage, and not a wrong address or a proxy that passes no WebSocket. */
  get hasWorked(): boolean {
    return this.hasStreamed || (!!this.probe.last && this.probe.failing);
  }

  /** Notes a timeout under this factor; calls that time out together count once. */
  stalled(slowdown: number): void {
    this.#slowdown = Math.min(2 * slowdown, SLOWDOWN_MAX);
    this.#stalledAt = performance.now();
    this.#answered = false;
    this.uplink.timedOut();
  }

  /** Notes a prompt answer after an outage, whose timeouts therefore say nothing of the relay's speed. */
  recovered(): void {
    this.#slowdown = 1;
  }

  answered(): void {
    this.#answered = true;
  }
}
