/** Which relay a client uses, and how long it pauses after a failure. */

import type { Connection } from "./connection.js";
import {
  ArgumentError,
  isRelayError,
  logWarning,
  orNothing,
  RefusedError,
  type RelayError,
  RemoteError,
  UnreachableError,
} from "./errors.js";
import { Gateway, type Limits } from "./gateway.js";
import { Http } from "./http.js";
import { topicNamespace } from "./namespace.js";
import { PatternGateway } from "./pattern-gateway.js";
import { Patterns } from "./patterns.js";
import { probeRelay } from "./probe.js";
import { hasLapsed, isRevocation } from "./responses.js";
import { requireMajority } from "./signing.js";
import { LOGGED_OUT } from "./token.js";
import { Condition, SharedPause, sleep, waitUpTo } from "./wait.js";

export const PAUSE_MS_MIN = 100;
const PAUSE_MS_MAX = 2000;
/** The longest pause that a relay can ask for, and how long opening waits for a busy one. */
const BUSY_MS_MAX = 60_000;
/** The share of the timeout for which opening waits for relays that it can do without. */
export const OTHERS_SHARE = 0.4;
/** The longest time between two moves to one relay that reports no impairment, and then fails. */
const HOLD_MS_MAX = 300_000;
/** How long a revoked user's fresh tokens are tried: `iat` has whole seconds, so the first may count as revoked. */
const REVOKED_MS = 2000;

/** The pauses before the next relay and after all have failed. Users of a `connect` share them, and so one probe. */
const pauses = new WeakMap<Connection, Record<"next" | "backoff", SharedPause>>();

export { isRelayError, orNothing, type RelayError };

/** Whether this is a page, and its browser believes that it has a network; undefined elsewhere. */
export function browserIsOnline(): boolean | undefined {
  return (globalThis.navigator as Partial<Navigator> | undefined)?.onLine;
}

/** Returns the warning about a move. */
export function whyLeft({ from, to, reason }: Move): Error {
  return new UnreachableError(`${from.http.url}: ${reason}; continuing at ${to.http.url}`);
}

/** The services of a relay, each of which may be impaired by itself. */
export type Service = "publish" | "subscribe" | "history" | "groups";

/** A relay that still answers is to be left for a better one. */
export interface Move {
  readonly from: Gateway;
  readonly to: Gateway;
  readonly reason: string;
}

/**
 * A client stays at a relay while it works, and otherwise takes the next of the best rank. It leaves one that calls
 * itself impaired only for the first of the list that has just said that it is not.
 */
export class Failover {
  /** Empty for patterns. */
  readonly namespace: string;
  readonly patterns: Patterns | undefined;
  readonly all: readonly Gateway[];
  current: Gateway;
  /** Once set, outages are waited out without a limit. */
  opened = false;
  /**
   * Whether opening waits out an outage too, if the relays' addresses have worked or the page is offline.
   * Once open, it also outlasts forged answers.
   */
  patient = false;
  /** The timeout at a relay that has not been slow. */
  readonly failoverMs: number;
  readonly #connectMs: number;
  readonly #roundFailed = new Condition();
  /** Why the last round of all relays has failed. */
  #outage: RelayError | undefined;
  readonly #pauses: Record<"next" | "backoff", SharedPause>;
  readonly #startedAt = performance.now();
  readonly #limits = new Map<Gateway, Limits>();
  /** The failures since the last success or pause. */
  readonly #round = new Map<Gateway, RelayError>();
  /** Until when each is no destination of a move, and after how many in a row. */
  readonly #holds = new Map<Gateway, [number, number]>();
  /** Whether a refusal for the token's scope has already been answered with a fresh token. */
  #renewed = false;
  /** The first token that each relay has refused as a revoked user's. */
  readonly #revoked = new Map<Gateway, { token: string; replacedAt?: number }>();
  #isBanned = false;
  #wasOffline = false;
  #failedRounds = 0;

  constructor(
    connection: Connection,
    topic: string | Patterns,
    readonly signal: AbortSignal,
    private readonly service: Service = "subscribe",
    /** A publisher's, which is compared with each relay's. */
    private readonly clock?: () => number,
  ) {
    const [name, patterns] = topic instanceof Patterns ? ["", topic] : [topic];
    this.patterns = patterns;
    this.namespace = patterns ? "" : topicNamespace(name);
    const urls = (connection as Partial<Connection> | null)?.urls ?? [];
    this.all = urls
      .map((url) => new Http(url, connection, name, signal))
      .map((http) => (patterns ? new PatternGateway(http, patterns) : new Gateway(http, this.namespace)));
    if (!this.all[0]) throw new ArgumentError("relay must be the result of connect(url, token)");
    this.current = this.all.find(({ http }) => !http.state.silent) ?? this.all[0];
    this.failoverMs = connection.timeoutMs;
    this.#connectMs = connection.connectMs;
    this.#pauses = pauses.get(connection) ?? { next: new SharedPause(), backoff: new SharedPause() };
    pauses.set(connection, this.#pauses);
  }

  /** Returns the other relays, without those that have just timed out. */
  others(gateway: Gateway): Gateway[] {
    return this.all.filter((each) => each !== gateway && !each.http.state.silent);
  }

  /** Returns why a relay is impaired, empty if it is not; undefined if it does not answer. */
  async impairment({ http }: Gateway, also = this.service): Promise<string | undefined> {
    const { probe } = http.state;
    const recent = !probe.failing && performance.now() - (probe.last?.askedAt ?? -Infinity) < this.failoverMs / 2;
    if (!recent && !probe.pushed && !(await orNothing(probeRelay(http, true)))) return undefined;
    return probe.impairment(this.service) || probe.impairment(also);
  }

  /** Looks for a better relay, if the current one is impaired; `known` is why, if an answer has just said so. */
  async better(also?: Service, known?: string): Promise<Move | undefined> {
    const from = this.current;
    if (this.all.length < 2 || from.http.state.silent) return undefined;
    const reason = known ?? (await this.impairment(from, also));
    for (const to of reason ? this.others(from) : []) {
      const held = performance.now() < (this.#holds.get(to)?.[0] ?? 0);
      if (reason && !held && (await this.impairment(to, also)) === "") return { from, to, reason };
    }
    return undefined;
  }

  /** Looks once in each timeout, until there is a better relay. */
  async untilBetter(signal: AbortSignal): Promise<Move> {
    for (;;) {
      await sleep(this.failoverMs, signal);
      const move = await this.better();
      if (move && !signal.aborted) return move;
    }
  }

  /**
   * Makes a move that is still due, and returns whether it has. Only the first user of a `connect` warns of it.
   *
   * The other relay may fail for this client although it is healthy, as when it lacks the topic. So each further
   * move there waits twice as long, and the client does not go in circles.
   */
  move(move: Move | undefined, warn = logWarning): boolean {
    if (move?.from !== this.current) return false;
    const { from, to, reason } = move;
    const [until, before] = this.#holds.get(to) ?? [0, 0];
    const now = performance.now();
    const moves = now < until + HOLD_MS_MAX ? before + 1 : 1;
    this.#holds.set(to, [now + Math.min(this.failoverMs * 2 ** moves, HOLD_MS_MAX), moves]);
    this.current = to;
    if (from.http.state.probe.needsWarning(reason)) warn(whyLeft(move));
    return true;
  }

  /** Asks for a relay's limits. Every relay must be of the network of those that answered before. */
  async limits(gateway = this.current): Promise<Limits> {
    const limits = await gateway.limits(this.clock);
    if (this.all[1])
      await requireMajority(
        gateway.http,
        this.all.map(({ http }) => http),
      );
    for (const [other, { network, networkId, boundNetwork }] of this.#limits) {
      // A relay whose file sets no id may still belong to a network that has one.
      const idsDiffer = networkId && limits.networkId && networkId !== limits.networkId;
      if (this.all[1] && limits.boundNetwork !== boundNetwork)
        this.#limits.delete(other); // it is outvoted by now
      else if (limits.network !== network || limits.boundNetwork !== boundNetwork || idsDiffer) {
        throw new RemoteError(`${gateway.http.url} is of another network than the other relays, or signs differently`);
      }
    }
    this.#limits.set(gateway, limits);
    return limits;
  }

  /** Asks only the first time. */
  async knownLimits(gateway: Gateway): Promise<Limits> {
    return this.#limits.get(gateway) ?? this.limits(gateway);
  }

  /** Returns the name under which sequences and positions of this network are saved. */
  async network(): Promise<string> {
    const { network, networkId } = await this.retrying(() => this.limits());
    if (!networkId) await this.askOthers((gateway) => this.limits(gateway));
    const id = [...this.#limits.values()].find((each) => each.networkId)?.networkId;
    return id ? `${network}/${id}` : network;
  }

  /** Gives the other relays a short while to answer a question; their failures are ignored. */
  askOthers(ask: (gateway: Gateway) => Promise<unknown>): Promise<void> {
    return waitUpTo(OTHERS_SHARE * this.failoverMs, Promise.allSettled(this.others(this.current).map(ask)));
  }

  succeeded(): void {
    this.#round.clear();
    this.#failedRounds = 0;
    this.#renewed = false;
    this.#revoked.clear();
    this.#isBanned = false;
  }

  /** Waits as long as a relay has asked. */
  pause(askedMs: number): Promise<void> {
    if (!askedMs) return this.#pauses.next.wait(PAUSE_MS_MIN, this.signal);
    return sleep(Math.min(Math.max(askedMs, PAUSE_MS_MIN), BUSY_MS_MAX), this.signal);
  }

  /** Prepares the next attempt. Throws once every relay has failed in a way that will not pass. */
  async failed(error: unknown): Promise<void> {
    // By identity, since a relay could send that code.
    if (!isRelayError(error) || (error instanceof RefusedError && error.problem === LOGGED_OUT)) throw error;
    const askedMs = error instanceof RefusedError ? error.retryAfterMs : 0;
    const allowedMs = Math.max(this.#connectMs, askedMs && BUSY_MS_MAX);
    const overdue = !this.opened && performance.now() - this.#startedAt > allowedMs;
    const limited = error instanceof RefusedError && error.status === 429;
    if (limited && !overdue) return this.pause(askedMs || PAUSE_MS_MAX);

    // The user's next token may allow what this one does not.
    if (error instanceof RefusedError && error.problem["code"] === "gateway.scope" && !this.#renewed) {
      this.#renewed = true;
      if (this.current.http.discardToken()) return;
    }

    if (!(error instanceof RefusedError) || error.status >= 500) this.current.http.state.probe.outdated = true;
    this.#round.set(this.current, error);
    // Relays pass a revocation on, so it stands for all with that token. Otherwise one that is down would hide it.
    const revocation = [...this.#round.values()].find(
      (each) => each instanceof RefusedError && isRevocation(each.problem),
    );
    const revoked = this.all.every(({ http }) => http.tokenSource === this.current.http.tokenSource) && revocation;
    const errors = revoked ? [revoked] : [...this.#round.values()];
    // A reader asks the others first, or one relay could end it.
    const reads = this.service === "subscribe" || this.service === "history";
    const whole = (revoked && !reads) || this.#round.size === this.all.length;
    if (error instanceof RefusedError && isRevocation(error.problem)) this.#noteRevocation();
    if (whole) this.#round.clear();
    const next = this.all.indexOf(this.current) + 1;
    const untried = [...this.all.slice(next), ...this.all.slice(0, next)].filter((each) => !this.#round.has(each));
    this.current = untried.sort((x, y) => this.#rank(x) - this.#rank(y))[0] ?? this.current;
    if (!whole) return this.pause(0);
    const passing = errors.find((each) => this.#mayPass(each));
    if (!passing) this.#renewed = false;
    if (!passing || (overdue && (limited || !this.#waitsOutOutages))) throw passing ?? (revoked || error);
    this.#outage = passing;
    this.#roundFailed.notify();
    const backoffMs = Math.min(PAUSE_MS_MIN * 2 ** this.#failedRounds++, PAUSE_MS_MAX) * (1 + Math.random() / 2);
    // A long pause that a relay asks of one stream must not hold up the others.
    if (askedMs > backoffMs) await this.pause(askedMs - backoffMs);
    return this.#pauses.backoff.wait(backoffMs, this.signal);
  }

  /** Repeats a call until a relay answers it. */
  async retrying<T>(call: () => Promise<T>): Promise<T> {
    for (;;) {
      try {
        const result = await call();
        this.succeeded();
        return result;
      } catch (error) {
        await this.failed(error);
      }
    }
  }

  /** Waits for a call that retries. Returns why it has to go on, if all relays fail once or `connectMs` pass first. */
  async outageDuring(call: Promise<void>): Promise<RelayError | undefined> {
    const outage = this.#roundFailed
      .wait(this.#connectMs)
      .then(() => this.#outage ?? new UnreachableError(`no relay has answered within ${this.#connectMs} ms`));
    try {
      return await Promise.race([call.then(() => undefined), outage]);
    } finally {
      this.#roundFailed.notify(); // stops the timer
    }
  }

  /** A relay that has timed out is tried last, and before it one that is impaired. */
  #rank({ http: { state } }: Gateway): number {
    return state.silent ? 2 : Number(!!state.probe.impairment(this.service));
  }

  /** A callback that still has the revoked token is waited for. The user is banned if a later one is refused too. */
  #noteRevocation(): void {
    const token = this.current.http.lastToken;
    const first = this.#revoked.get(this.current) ?? { token };
    this.#revoked.set(this.current, first);
    if (token !== first.token)
      this.#isBanned ||= performance.now() - (first.replacedAt ??= performance.now()) > REVOKED_MS;
  }

  #mayPass(error: RelayError): boolean {
    // A forged answer may come from one proxy, so an open reader reports it and tries again.
    if (!(error instanceof RefusedError)) return error instanceof UnreachableError || (this.patient && this.opened);
    const { status, problem } = error;
    if ([408, 429].includes(status) || (status >= 500 && ![501, 505].includes(status))) return true;
    if (!this.#waitsOutOutages && !hasLapsed(problem)) return false;
    if (isRevocation(problem) && this.#isBanned) return false;
    // The backend may hand out a bad token for a while. To end a session it returns null, or fewer rights.
    if (status === 401) return this.all.some(({ http }) => http.tokenSource.renewable);
    // Some proxies answer 404, 403 or a redirect while their relay restarts.
    return !problem["code"] && status !== 407;
  }

  get #waitsOutOutages(): boolean {
    this.#wasOffline ||= browserIsOnline() === false;
    return this.opened || (this.patient && (this.#wasOffline || this.all.some(({ http }) => http.state.hasWorked)));
  }
}
