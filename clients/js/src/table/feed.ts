/** `Feed`: reads one relay's table from its start, and then waits there for changes. */

import { isRelayError, RefusedError, type RelayError, UnreachableError } from "../errors.js";
import { browserIsOnline, PAUSE_MS_MIN } from "../failover.js";
import type { Gateway } from "../gateway.js";
import type { OwnerPolicy } from "../owners/policy.js";
import { mayPass } from "../owners/watch.js";
import type { RelayState } from "../relay-state.js";
import { isRevocation } from "../responses.js";
import { LOGGED_OUT } from "../token.js";
import { sleep } from "../wait.js";
import { readPage, type TablePage } from "./page.js";
import type { TableReader } from "./reader.js";

/** The longest that relays hold a request. */
const WAIT_MS_MAX = 30_000;
/** Changes gather meanwhile, and a relay that always answers at once cannot take the processor. */
const PAUSE_MS = 10;
const FAULT_PAUSE_MS_MAX = 5000;
/** A browser has six connections to a relay, and publishes need some. Further tables ask once in `POLL_MS`. */
const HELD_MAX = 3;
const POLL_MS = 1000;

/** How many requests each relay holds. */
const held = new WeakMap<RelayState, number>();

export class Feed {
  isCurrent = false;
  /** What the relay says of itself. */
  incomplete = "";
  /** Why its last request has failed. */
  fault: RelayError | undefined;
  /** When it last added a key to its view. */
  progressedAt = performance.now();
  #cursor = "";
  #failures = 0;
  #hasRestarted = false;
  /** The owner's, by which its records were admitted. */
  #policy: OwnerPolicy | undefined;

  constructor(
    private readonly reader: TableReader,
    readonly gateway: Gateway,
  ) {}

  /** Whether the relay refuses the reader in a way that will not pass. */
  get isRefused(): boolean {
    const { fault } = this;
    if (!(fault instanceof RefusedError) || mayPass(fault)) return false;
    // The backend may hand out a bad token for a while.
    const mayGetToken = this.gateway.http.tokenSource.renewable && fault.problem !== LOGGED_OUT;
    return !(fault.status === 401 && mayGetToken && !isRevocation(fault.problem));
  }

  /** Runs until the reader's signal aborts; calls `onNews` after each page and each failure. */
  async run(onNews: () => void): Promise<never> {
    for (;;) {
      const pauseMs = await this.#read().catch((error: unknown) => this.#failed(error));
      onNews();
      if (pauseMs) await sleep(pauseMs, this.reader.relays.signal);
    }
  }

  /** Takes the next page; returns the pause before the one after it. */
  async #read(): Promise<number> {
    const { reader, gateway } = this;
    await (this.fault ? reader.relays.limits(gateway) : reader.relays.knownLimits(gateway));
    const policy = reader.followPolicy();
    const cursor = policy === this.#policy ? this.#cursor : ""; // refused records may count now
    const mayHold = browserIsOnline() === undefined || (held.get(gateway.http.state) ?? 0) < HELD_MAX;
    let page = await this.#page(cursor, this.isCurrent && mayHold);
    this.#hasRestarted ||= page.restart;
    // Without its cursor the relay cannot say what it has withdrawn.
    if (cursor !== this.#cursor) page = { ...page, restart: true };
    const hasGrown = await reader.take(gateway, page);
    this.#policy = policy;
    // A lying relay could begin again and again, but has only so many signed records.
    if (hasGrown && !this.#hasRestarted) this.progressedAt = performance.now();
    this.isCurrent ||= !page.more;
    this.incomplete = page.incomplete;
    this.fault = undefined;
    this.#cursor = page.cursor;
    this.#failures = 0;
    if (page.more) return page.entries.length ? 0 : PAUSE_MS;
    return mayHold ? PAUSE_MS : POLL_MS;
  }

  async #page(cursor: string, waits: boolean): Promise<TablePage> {
    const { state, connection } = this.gateway.http;
    const waitMs = waits ? Math.ceil(Math.min(connection.timeoutMs, WAIT_MS_MAX)) : 0;
    held.set(state, (held.get(state) ?? 0) + Number(waits));
    try {
      return await readPage(this.gateway, cursor, waitMs);
    } finally {
      held.set(state, (held.get(state) ?? 0) - Number(waits));
    }
  }

  /** Returns the pause before the next attempt. */
  #failed(error: unknown): number {
    const { relays, merge } = this.reader;
    if (!isRelayError(error) || relays.signal.aborted) throw error;
    const backoffMs = Math.min(PAUSE_MS_MIN * 2 ** this.#failures++, FAULT_PAUSE_MS_MAX) * (1 + Math.random() / 2);
    // A relay that asks for a pause is only slow.
    if (error instanceof RefusedError && error.status === 429) {
      return Math.min(error.retryAfterMs || backoffMs, WAIT_MS_MAX);
    }
    if (error instanceof UnreachableError) this.gateway.http.state.probe.outdated = true;
    this.fault = error;
    this.isCurrent = false;
    merge.failed(relays.all.indexOf(this.gateway));
    return backoffMs;
  }
}
