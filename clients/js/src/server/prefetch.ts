/**
 * How many jobs a worker asks for ahead, by its handler's mean time. Slow jobs are fetched one at a time, so that other
 * members get the rest, and fast ones in batches. The Python client has the same rule.
 */

/** The work that is fetched ahead. */
const AHEAD_MS = 50;
/** The work in one delivery that may wait behind other jobs of its key. */
const CHAIN_MS = 100;
/** Jobs over which the time is averaged, so that one pause does not close the window. */
const SAMPLES_MAX = 512;

export class Prefetch {
  #meanMs = 0;
  #samples = 0;

  get ahead(): number {
    return this.#jobsIn(AHEAD_MS);
  }

  /** How many jobs of one delivery may wait behind others; a power of two, so that it is seldom reported. */
  get chained(): number {
    return Math.floor(2 ** Math.floor(Math.log2(this.#jobsIn(CHAIN_MS))));
  }

  /** It grows with the number of samples: one fast job says little about the next. */
  #jobsIn(ms: number): number {
    return this.#samples && Math.floor(Math.min(this.#samples - 1, ms / (this.#meanMs + Number.EPSILON)));
  }

  note(tookMs: number): void {
    this.#samples = Math.min(this.#samples + 1, SAMPLES_MAX);
    this.#meanMs += (tookMs - this.#meanMs) / this.#samples;
  }

  /** Forgets the past, because the jobs have become slower. */
  reset(): void {
    this.#samples = 0;
  }
}
