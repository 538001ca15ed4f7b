/** Runs an application's handler on the jobs of a group, or on the requests of a service. */

import type { Connection } from "../connection.js";
import type { ReaderKey } from "../encryption/reading.js";
import { ArgumentError, requirePositive } from "../errors.js";
import { abortable, after } from "../wait.js";
import { DELAY_MS_MAX, Job } from "./job.js";
import { healthOf } from "../status.js";
import { Member, type MemberOptions } from "./member.js";
import { Prefetch } from "./prefetch.js";

const RETRY_DELAYS_MS = [1000, 5000, 30_000, 120_000];

/** The signal aborts at the time limit; pass it on to `fetch` and the like. */
export type JobHandler = (job: Job, signal: AbortSignal) => unknown;

export interface WorkOptions extends Omit<MemberOptions, "maxInFlight"> {
  group: string;
  /** How many jobs run at once: 1, and 256 at most. */
  concurrency?: number;
  /** The handler's time limit; by default it has none. At the limit the attempt has failed, whatever the handler does. */
  timeoutMs?: number;
  /** The delays before the second attempt, the third and so on; the last repeats. */
  retryDelaysMs?: readonly number[];
}

/** Handles jobs until it is closed. */
export interface Worker {
  /** Resolves after `close`, and rejects if no relay will serve it any more. */
  readonly ended: Promise<void>;
  /** Takes no more jobs, and waits for the handlers that run, up to their time limit. Each acknowledgement has one timeout. */
  close(): Promise<void>;
}

interface Source<Item> {
  receive(): Promise<Item | undefined>;
  close(): Promise<void>;
}

/** Throws for a generator function or its result: calling one runs none of its code, so its work would be lost. */
export function refuseGenerator<T>(value: T): T {
  if (!Object.prototype.toString.call(value).includes("Generator")) return value;
  throw new ArgumentError("the handler is a generator; use return instead of yield");
}

/** Passes what a source delivers to `handle`, which must not reject; closes the source at the end. */
export function handleAll<Item>(
  source: Source<Item>,
  maxInFlight: number,
  handle: (item: Item) => Promise<void>,
  warn: (error: Error) => void,
): Worker {
  const [running, stop] = [new Set<Promise<void>>(), new AbortController()];
  const ended = (async () => {
    try {
      for (let item; (item = await abortable(source.receive(), stop.signal));) {
        const task = handle(item).finally(() => running.delete(task));
        if (running.add(task).size >= maxInFlight) await Promise.race(running);
        if (stop.signal.aborted) break;
      }
    } catch (error) {
      if (!stop.signal.aborted) throw error;
    } finally {
      await Promise.all(running);
      await source.close();
    }
  })();
  const reported = ended.catch(warn);
  const close = (): Promise<void> => {
    stop.abort();
    if (source instanceof Member) Member.hurry(source);
    return reported;
  };
  const worker = { ended, close };
  healthOf.set(worker, healthOf.get(source));
  return worker;
}

export async function startWorker(
  relay: Connection,
  topic: string,
  handler: JobHandler,
  { group, concurrency, timeoutMs = Infinity, retryDelaysMs = RETRY_DELAYS_MS, ...options }: WorkOptions,
  key: ReaderKey,
  warn: (error: Error) => void,
): Promise<Worker> {
  requirePositive({ timeoutMs });
  refuseGenerator(handler);
  if (!retryDelaysMs.length || !retryDelaysMs.every((each) => each >= 0 && each <= DELAY_MS_MAX)) {
    throw new ArgumentError(`retryDelaysMs must list delays from 0 to ${DELAY_MS_MAX} milliseconds`);
  }
  const maxInFlight = concurrency ?? 1;
  const member = await Member.join(relay, topic, group, { ...options, maxInFlight }, key);
  const prefetch = new Prefetch();
  Member.prefetch(member, prefetch);
  const late = `the handler ran longer than ${timeoutMs / 1000} s`;

  const attempt = async (job: Job): Promise<void> => {
    const limit = new AbortController();
    const timeOut = (): void => {
      limit.abort(new DOMException(late, "TimeoutError"));
    };
    const beganAt = performance.now();
    const stopTimer = after(timeoutMs, timeOut);
    const progress = setInterval(() => {
      job.inProgress();
    }, member.ackWaitMs / 4);
    try {
      const result = Promise.resolve(handler(job, limit.signal));
      refuseGenerator(await (timeoutMs < Infinity ? abortable(result, limit.signal) : result));
      if (performance.now() - beganAt >= timeoutMs) timeOut(); // a handler that never waits has kept the timer out
      limit.signal.throwIfAborted();
    } catch (error) {
      warn(error as Error);
      // An error's text may hold secrets, and a dead letter is stored.
      const cause = limit.signal.aborted ? late : error instanceof Error ? error.name : "an error";
      await job.nak(retryDelaysMs[Math.min(job.attempt, retryDelaysMs.length) - 1], cause);
      return;
    } finally {
      stopTimer();
      clearInterval(progress);
      prefetch.note(performance.now() - beganAt);
    }
    await Job.finish(job);
  };
  return handleAll(member, maxInFlight, (job) => attempt(job).catch(warn), warn);
}
