// Replaces performance.now and setTimeout with a clock that runs only as far as the ticks of run.py allow.
const real = performance.now.bind(performance);
const { setTimeout: set, clearTimeout: clear } = globalThis;
let [behindMs, stop] = [0, real()];

export const now = () => Math.min(real() - behindMs, stop);

export function allow(seconds) {
  const present = now();
  [behindMs, stop] = [real() - present, present + 1000 * seconds];
}

performance.now = now;
globalThis.setTimeout = (action, delayMs = 0, ...values) => {
  const due = now() + delayMs;
  const check = () => {
    if (now() >= due) action(...values);
    else timer.next = set(check, Math.max(5, due - now()));
  };
  const timer = set(check, delayMs);
  return timer;
};
globalThis.clearTimeout = (timer) => {
  clear(timer?.next);
  clear(timer);
};
