/** Waits that a deadline or an abort ends. */

/** A longer delay makes `setTimeout` fire at once. */
const DELAY_MS_MAX = 2 ** 31 - 1;
/** A timer that is later than this shows that the thread was blocked. */
const BLOCKED_MS = 20;

/** Calls `action` after a delay, which may be past or infinite; returns a function that cancels it. */
export function after(delayMs: number, action: () => void): () => void {
  const timer = delayMs < Infinity ? setTimeout(action, Math.min(Math.max(delayMs, 0), DELAY_MS_MAX)) : undefined;
  return () => {
    clearTimeout(timer);
  };
}

/** As `after`, for a timeout. If this thread was blocked, what has arrived meanwhile gets as long to be read. */
export function afterTimeout(delayMs: number, action: () => void): () => void {
  const dueAt = performance.now() + delayMs;
  let cancel = after(delayMs, () => {
    const lateMs = performance.now() - dueAt;
    if (lateMs > BLOCKED_MS) cancel = after(Math.min(lateMs, delayMs), action);
    else action();
  });
  return () => {
    cancel();
  };
}

/** Wakes the tasks that wait for shared state to change. */
export class Condition {
  readonly #waiters = new Set<() => void>();

  get hasWaiters(): boolean {
    return this.#waiters.size > 0;
  }

  notify(): void {
    if (this.#waiters.size) for (const wake of [...this.#waiters]) wake();
  }

  /** Resolves at the next `notify`, after the timeout, or on abort. */
  wait(timeoutMs = Infinity, signal?: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
      const wake = (): void => {
        cancel();
        this.#waiters.delete(wake);
        signal?.removeEventListener("abort", wake);
        resolve();
      };
      const cancel = after(timeoutMs, wake);
      this.#waiters.add(wake);
      signal?.addEventListener("abort", wake);
      if (signal?.aborted) wake();
    });
  }

  /** Resolves once `reached` holds; rejects on abort. */
  async until(reached: () => boolean, signal: AbortSignal): Promise<void> {
    while (!reached() && !signal.aborted) await this.wait(Infinity, signal);
    signal.throwIfAborted();
  }
}

/** Rejects on abort. */
export async function sleep(delayMs: number, signal: AbortSignal): Promise<void> {
  await new Condition().wait(delayMs, signal);
  signal.throwIfAborted();
}

/** A pause that ends at one moment for all who begin it meanwhile; the first decides its length. */
export class SharedPause {
  readonly #ended = new Condition();
  #until = 0;

  /** Rejects on abort. */
  async wait(delayMs: number, signal: AbortSignal): Promise<void> {
    const now = performance.now();
    if (this.#until <= now) this.#until = now + delayMs;
    await this.#ended.wait(this.#until - now, signal);
    signal.throwIfAborted();
    // Timers of one moment fire in turn, and a request may fail between two of them.
    this.#until = 0;
    this.#ended.notify();
  }
}

/**
 * Runs `work` with a signal that aborts with the outer one, or with `late()` after the timeout.
 * `work` may extend its time, up to `leftMsMax` from then.
 */
export async function within<T>(
  timeoutMs: number,
  signal: AbortSignal,
  late: () => Error,
  work: (signal: AbortSignal, extend: (moreMs: number, leftMsMax?: number) => void) => Promise<T>,
): Promise<T> {
  signal.throwIfAborted();
  const inner = new AbortController();
  const forward = (): void => {
    inner.abort(signal.reason);
  };
  signal.addEventListener("abort", forward);
  let extended = false;
  let dueAt = performance.now() + timeoutMs;
  const expire = (): void => {
    const leftMs = extended ? dueAt - performance.now() : 0;
    if (leftMs > 0) cancel = afterTimeout(Math.min(leftMs, timeoutMs), expire);
    else inner.abort(late());
  };
  let cancel = afterTimeout(timeoutMs, expire);
  try {
    return await work(inner.signal, (moreMs, leftMsMax = Infinity) => {
      [extended, dueAt] = [true, Math.min(dueAt + moreMs, performance.now() + leftMsMax)];
    });
  } catch (error) {
    inner.signal.throwIfAborted();
    inner.abort(error); // ends what else it has begun
    throw error;
  } finally {
    cancel();
    signal.removeEventListener("abort", forward);
  }
}

/** Stops waiting for a promise on abort. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const abort = (): void => {
      reject(signal.reason as Error);
    };
    signal.addEventListener("abort", abort);
    if (signal.aborted) abort();
    void promise.then(resolve, reject).finally(() => {
      signal.removeEventListener("abort", abort);
    });
  });
}

/** Runs `open`, and aborts `stop` if the application's signal aborts meanwhile. */
export async function opening<T>(
  stop: AbortController,
  signal: AbortSignal | undefined,
  open: () => Promise<T>,
): Promise<T> {
  signal?.throwIfAborted();
  const abort = (): void => {
    stop.abort();
  };
  signal?.addEventListener("abort", abort);
  try {
    return await open();
  } catch (error) {
    stop.abort();
    signal?.throwIfAborted();
    throw error;
  } finally {
    signal?.removeEventListener("abort", abort);
  }
}

/** Waits for a promise, but no longer than the timeout. */
export async function waitUpTo(timeoutMs: number, promise: Promise<unknown>): Promise<void> {
  let cancel: (() => void) | undefined;
  try {
    await Promise.race([promise, new Promise<void>((resolve) => (cancel = after(timeoutMs, resolve)))]);
  } finally {
    cancel?.();
  }
}

/** Lets a page render and handle input. Background tabs delay timers by a second, but not messages. */
export function nextTask(): Promise<void> {
  const { port1, port2 } = new MessageChannel();
  return new Promise((resolve) => {
    port1.onmessage = () => {
      port1.close();
      resolve();
    };
    port2.postMessage(0);
  });
}

/**
 * Returns the monotonic time against which wall clocks are compared. It is bound now, because the fake timers of a
 * test replace `performance.now`, and real clocks would then seem to jump.
 */
export const steadyMs: () => number = performance.now.bind(performance);
