// Stops `performance.now` and `setTimeout` while a real relay works on an answer. A short timeout then expires only
// for an answer that the test itself withholds, however slow the machine is.
import { subscribe } from "node:diagnostics_channel";

import WebSocket from "ws";

const POLL_MS = 5;
const realNow = performance.now.bind(performance);
let [owed, stoppedAt, stoppedMs] = [0, 0, 0];
const now = () => (owed ? stoppedAt : realNow()) - stoppedMs;

/** Stops the clock until the returned function is called. */
function stop() {
  if (!owed++) stoppedAt = realNow();
  let isOwed = true;
  return () => {
    if (isOwed && !--owed) stoppedMs += realNow() - stoppedAt;
    isOwed = false;
  };
}

function replaceTimers() {
  const { setTimeout: set, clearTimeout: clear } = globalThis;
  const successors = new WeakMap();
  performance.now = now;
  globalThis.setTimeout = (action, delayMs = 0, ...values) => {
    const dueAt = now() + delayMs;
    const fire = () => {
      const leftMs = dueAt - now();
      // A poll, as `receive(0)`, is no timeout.
      if (delayMs <= 1 || leftMs <= 1) return action(...values);
      const next = set(fire, Math.max(leftMs, POLL_MS));
      successors.set(timer, timer.hasRef() ? next : next.unref());
    };
    const timer = set(fire, delayMs);
    return timer;
  };
  globalThis.clearTimeout = (timer) => (clear(successors.get(timer)), clear(timer));
}

/** These relays owe an answer to each request, to the opening of a socket, and to a ping. */
export function stopClockFor(relays) {
  const hosts = new Set(relays.map(({ url }) => new URL(url).host));
  const isRelay = (url) => URL.canParse(url) && hosts.has(new URL(url).host);
  const [{ fetch }, { send }] = [globalThis, WebSocket.prototype];
  replaceTimers();
  globalThis.fetch = (url, init) => (isRelay(url) ? fetch(url, init).finally(stop()) : fetch(url, init));
  subscribe("http.client.request.start", ({ request }) => {
    if (hosts.has(request.getHeader("host"))) request.once("close", stop());
  });
  WebSocket.prototype.send = function (data, ...more) {
    if (this.readyState === WebSocket.OPEN && isRelay(this.url) && /^\{"type":"ping"/.test(data)) {
      const resume = stop();
      const answered = () => (resume(), this.off("message", answered).off("close", answered));
      this.on("message", answered).on("close", answered);
    }
    return send.call(this, data, ...more);
  };
}
