/**
 * The request for a relay's limits, with which every attempt to connect begins.
 *
 * All publishers and subscribers of one `connect` share it, and the pauses between attempts. So the
 * requests and the calls for a token do not grow with the number of topics.
 */

import { RefusedError } from "./errors.js";
import type { Http } from "./http.js";
import { jsonOf } from "./json.js";
import { sharedSocket } from "./relay-socket.js";
import type { Probed } from "./relay-state.js";
import { abortable, steadyMs } from "./wait.js";

/** The oldest release of a relay that this client works with. */
const OLDEST = { major: 0, minor: 9 };

/** Joins the request that is under way, or starts one. Unless `fresh`, an open socket vouches for the last answer. */
export async function probeRelay(http: Http, fresh: boolean): Promise<Probed> {
  const { probe } = http.state;
  const token = await http.token();
  if (!fresh && sharedSocket(http) && probe.last?.token === token) return probe.last;
  const stop = new AbortController();
  // With a signal of its own, since the caller that starts it may close while others wait.
  const running = (probe.running ??= { result: request(http.unnamed(stop.signal)), stop, waiters: 0 });
  running.waiters++;
  try {
    return await abortable(running.result, http.signal);
  } finally {
    const isLast = !--running.waiters;
    if (isLast) running.stop.abort();
    // Nobody may join a request that has ended: callers that need a newer answer would keep it alive in turns.
    if (probe.running === running && (isLast || !http.signal.aborted)) probe.running = undefined;
  }
}

async function request(http: Http): Promise<Probed> {
  const { state, connection } = http;
  const askedAt = performance.now();
  const askedSteadyMs = steadyMs();
  const failedBefore = state.probe.failing;
  state.probe.failing = true;
  state.probe.unansweredMs ??= Date.now();
  const answer = await http.get("/v1/limits", { timeoutMs: http.connectTimeoutMs });
  // A captive portal answers anything with status 200; like a proxy's error, that may pass.
  const limits = jsonOf(answer);
  if (!("bodyBytesMax" in limits)) throw http.refusal(answer);
  requireSupported(http.url, limits["version"]);
  if (connection.urls.length === 1) state.address.note(limits);
  const tookMs = performance.now() - askedAt;
  state.uplink.measured(0, tookMs);
  if (failedBefore && tookMs < connection.timeoutMs) state.recovered();
  return state.probe.succeeded({ answer, limits, askedAt, askedSteadyMs, token: http.lastToken });
}

/** A gateway that names no release passes, since it may be another implementation. */
function requireSupported(url: string, version: unknown): void {
  const [release, major, minor] = /^(\d{1,9})\.(\d{1,9})\.\d{1,9}/.exec(String(version)) ?? [];
  if (!release || Number(major) > OLDEST.major || Number(minor) >= OLDEST.minor) return;
  const advice = `this client needs ${OLDEST.major}.${OLDEST.minor}.0 or later, so upgrade the relay`;
  throw new RefusedError(`${url} runs LuxRelay ${release}; ${advice}`, 505, { code: "gateway.refused" });
}
