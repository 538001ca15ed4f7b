/** Which relay a client uses, and how long it pauses after a failure. */

import type { Connection } from "./connection.js";
import { ArgumentError, RefusedError, RemoteError, UnreachableError } from "./errors.js";
import { Gateway, type Limits } from "./gateway.js";
import { Http } from "./http.js";
import { topicNamespace } from "./namespace.js";
import { sleep } from "./wait.js";

export const PAUSE_MS_MIN = 100;
const PAUSE_MS_MAX = 2000;
/** The longest pause that a relay can ask for, and how long opening waits for a busy one. */
const BUSY_MS_MAX = 60_000;

export type RelayError = UnreachableError | RefusedError | RemoteError;

export function isRelayError(error: unknown): error is RelayError {
  return error instanceof UnreachableError || error instanceof RefusedError || error instanceof RemoteError;
}

/** Resolves to undefined if the relay fails. */
export async function orNothing<T>(call: Promise<T>): Promise<T | undefined> {
  try {
    return await call;
  } catch (error) {
    if (isRelayError(error)) return undefined;
    throw error;
  }
}

/** A client stays at a relay while it works, and otherwise takes the next in the list. */
export class Failover {
  readonly namespace: string;
  readonly all: readonly Gateway[];
  current: Gateway;
  /** Once set, outages are waited out without a limit. */
  opened = false;
  readonly #connectMs: number;
  readonly #startedAt = performance.now();
  #network: Limits | undefined;
  /** The failures since the last success or pause, one for each relay. */
  #round: RelayError[] = [];
  #failedRounds = 0;

  constructor(
    connection: Connection,
    topic: string,
    readonly signal: AbortSignal,
  ) {
    this.namespace = topicNamespace(topic);
    const urls = (connection as Partial<Connection> | null)?.urls ?? [];
    this.all = urls.map((url) => new Gateway(new Http(url, connection, topic, signal), this.namespace));
    if (!this.all[0]) throw new ArgumentError("relay must be the result of connect(url, token)");
    this.current = this.all[0];
    this.#connectMs = connection.connectMs;
  }

  /** Returns a relay's limits. Every relay must be of the network of the first that answered. */
  async limits(gateway = this.current): Promise<Limits> {
    const limits = await gateway.limits();
    const { network, boundNetwork } = (this.#network ??= limits);
    if (limits.network !== network || limits.boundNetwork !== boundNetwork) {
      throw new RemoteError(`${gateway.http.url} is not a relay of the network "${network}", or signs differently`);
    }
    return limits;
  }

  succeeded(): void {
    this.#round = [];
    this.#failedRounds = 0;
  }

  /** Waits as long as a relay has asked. */
  pause(askedMs: number): Promise<void> {
    return sleep(Math.min(Math.max(askedMs, PAUSE_MS_MIN), BUSY_MS_MAX), this.signal);
  }

  /** Prepares the next attempt. Throws once every relay has failed in a way that will not pass. */
  async failed(error: unknown): Promise<void> {
    if (!isRelayError(error)) throw error;
    const askedMs = error instanceof RefusedError ? error.retryAfterMs : 0;
    const allowedMs = Math.max(this.#connectMs, askedMs && BUSY_MS_MAX);
    const overdue = !this.opened && performance.now() - this.#startedAt > allowedMs;
    if (error instanceof RefusedError && error.status === 429 && !overdue) return this.pause(askedMs || PAUSE_MS_MAX);

    this.current = this.all[this.all.indexOf(this.current) + 1] ?? this.all[0] ?? this.current;
    if (this.#round.push(error) < this.all.length) return this.pause(0);
    const passing = this.#round.splice(0).find((each) => this.#mayPass(each));
    if (!passing || overdue) throw passing ?? error;
    const backoffMs = Math.min(PAUSE_MS_MIN * 2 ** this.#failedRounds++, PAUSE_MS_MAX);
    return this.pause(Math.max(askedMs, backoffMs * (1 + Math.random() / 2)));
  }

  /** Repeats a call until a relay answers it. */
  async retrying<T>(call: () => Promise<T>): Promise<T> {
    for (;;) {
      try {
        return await call();
      } catch (error) {
        await this.failed(error);
      }
    }
  }

  #mayPass(error: RelayError): boolean {
    if (!(error instanceof RefusedError)) return error instanceof UnreachableError;
    const { status, problem } = error;
    if ([408, 429].includes(status) || (status >= 500 && ![501, 505].includes(status))) return true;
    // Some proxies answer 404, 403 or a redirect while their relay restarts.
    return this.opened && !problem["code"] && ![401, 407].includes(status);
  }
}
