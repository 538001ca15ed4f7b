// Calls of the relay's public API, with the user's token.

import { at, say, visible } from "./dom.js";

const TYPING_MS = 250, REQUEST_MS = 15_000, BUSY_TRIES = 5;

export function authorization() {
  const token = sessionStorage.getItem("token");
  return token ? { Authorization: `Bearer ${token}` } : {};
}

/** Returns the JSON of a call; waits while the relay asks for that. */
export async function get(path, query, signal, headers = {}) {
  const url = `${path}?${new URLSearchParams(Object.entries(query).filter(([, value]) => value))}`;
  for (let tries = 1; ; tries += 1) {
    const answer = await fetch(url, { headers: { ...authorization(), ...headers }, cache: "no-store", signal: AbortSignal.any([signal, AbortSignal.timeout(REQUEST_MS)]) });
    const body = await answer.json();
    signal.throwIfAborted();
    if (answer.ok) return body;
    if (answer.status === 401) dispatchEvent(new Event("token-refused"));
    if (answer.status !== 429 || tries === BUSY_TRIES) throw new Error(body.detail || body.title);
    await new Promise((resume) => setTimeout(resume, 1000 * Math.min(5, Number(answer.headers.get("Retry-After")) || 1)));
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
