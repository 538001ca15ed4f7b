// Every call that the page makes to the relay, with the user's token.

import { at, say, visible } from "./dom.js";

const TYPING_MS = 250, REQUEST_MS = 15_000, BUSY_TRIES = 5;

/** Without this, the relay refuses an answer that has a pack of format 2. The page parses no blob, so any format will do. */
const ACCEPT = "application/json; packs=2";

/** Returns the status and the JSON of a call. Every address is relative to the page, which a proxy may serve below a path. */
export async function call(path, query = {}, signal = undefined, headers = {}) {
  const token = sessionStorage.getItem("token");
  const answer = await fetch(`${path}?${new URLSearchParams(Object.entries(query).filter(([, value]) => value))}`, {
    headers: { Accept: ACCEPT, ...(token && { Authorization: `Bearer ${token}` }), ...headers },
    cache: "no-store",
    signal: AbortSignal.any([signal, AbortSignal.timeout(REQUEST_MS)].filter(Boolean)),
  });
  // A proxy's refusal is no JSON.
  const body = answer.ok ? await answer.json() : await answer.json().catch(() => ({}));
  signal?.throwIfAborted();
  return { ok: answer.ok, status: answer.status, retryAfterS: Number(answer.headers.get("Retry-After")), body };
}

/** Opens the WebSocket that sends the relay's state. */
export function watch() {
  const token = sessionStorage.getItem("token");
  const protocols = token ? ["luxrelay.v1", "luxrelay.token." + token] : ["luxrelay.v1"];
  return new WebSocket(new URL("dashboard/live", location.href).href.replace(/^http/, "ws"), protocols);
}

/** Returns the JSON of a call; waits while the relay asks for that. */
export async function get(path, query, signal, headers = {}) {
  for (let tries = 1; ; tries += 1) {
    const { ok, status, retryAfterS, body } = await call(path, query, signal, headers);
    if (ok) return body;
    if (status === 401) dispatchEvent(new Event("token-refused"));
    if (status !== 429 || tries === BUSY_TRIES) throw new Error(body.detail || body.title || `status ${status}`);
    await new Promise((resume) => setTimeout(resume, 1000 * Math.min(5, retryAfterS || 1)));
  }
}

/** Returns a function that runs a job, ends the one before it, and reports a failure in a note. */
export function oneAtATime(noteId, job) {
  let running;
  return async (...values) => {
    running?.abort();
    const { signal } = (running = new AbortController());
    try {
      await job(signal, ...values);
    } catch (error) {
      if (!signal.aborted) say(noteId, `Could not read from the relay: ${visible(error.message)}`);
    }
  };
}

export function afterTyping(id, action) {
  let timer;
  at(id).addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(action, TYPING_MS);
  });
}
