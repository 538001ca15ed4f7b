/**
 * `JobQueue`: the jobs that a member has got and has not given to the application.
 *
 * A *chain* is the jobs of one delivery that share a key. Each begins only after the one before it has succeeded.
 */

import type { Job } from "./job.js";

interface Entry {
  /** The job before it in its chain. */
  readonly earlier: Job | undefined;
  readonly arrivedAt: number;
  readonly stopTimer: () => void;
}

export class JobQueue {
  readonly #entries = new Map<Job, Entry>();
  /** The jobs that another one waits for, until they succeed. */
  readonly #awaited = new WeakSet<Job>();

  get size(): number {
    return this.#entries.size;
  }

  add(job: Job, earlier: Job | undefined, stopTimer: () => void): void {
    if (earlier) this.#awaited.add(earlier);
    this.#entries.set(job, { earlier, arrivedAt: performance.now(), stopTimer });
  }

  /** Returns the first job that may begin. */
  next(): Job | undefined {
    for (const [job, { earlier }] of this.#entries) if (!earlier || !this.#awaited.has(earlier)) return job;
    return undefined;
  }

  waitedMs(job: Job): number {
    return performance.now() - (this.#entries.get(job)?.arrivedAt ?? Infinity);
  }

  succeed(job: Job): void {
    this.#awaited.delete(job);
  }

  jobs(): Job[] {
    return [...this.#entries.keys()];
  }

  /** Returns the jobs that wait, directly or not, for one of these. */
  chainedAfter(jobs: readonly Job[]): Job[] {
    if (!jobs.some((job) => this.#awaited.has(job))) return [];
    const broken = new Set(jobs);
    for (const [job, { earlier }] of this.#entries) if (earlier && broken.has(earlier)) broken.add(job);
    return [...broken].slice(jobs.length);
  }

  /** Removes and returns some jobs; by default all. */
  remove(jobs = this.jobs()): Job[] {
    for (const job of jobs) {
      this.#entries.get(job)?.stopTimer();
      this.#entries.delete(job);
    }
    return jobs;
  }
}
