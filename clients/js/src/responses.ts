/** Reads a relay's answers and refusals, whether they came by HTTP or over a socket. */

import { describe, LuxRelayError, RefusedError, RemoteError } from "./errors.js";
import type { JsonObject } from "./json.js";

export interface HttpAnswer {
  readonly status: number;
  readonly headers: Headers;
  readonly body: Uint8Array;
}

/** Returns whether a problem document says that the operator has revoked the user. */
export function isRevocation(problem: JsonObject): boolean {
  return problem["where"] === "revoked user";
}

/** Whether a token has expired, is too new, or may be revoked. A relay forgets a revoked one, and names its id. */
export function hasLapsed(problem: JsonObject): boolean {
  return isRevocation(problem) || /^(token |JWT (exp|nbf|kid))/.test(String(problem["where"]));
}

/** Returns the error for a problem document, or for a proxy's page. */
export function refusal(url: string, status: number, problem: JsonObject, retryAfterS = 0): RefusedError {
  const { code, detail, where, retryAfterMs } = problem;
  // Relays advise a new token also to a user whose new ones they refuse.
  const hint = isRevocation(problem) ? "a token with a later iat works, unless the user is banned" : problem["hint"];
  const parts = [code, detail, where, hint].filter((part) => typeof part === "string" && part);
  const text =
    typeof code === "string"
      ? parts.join(": ").slice(0, 600)
      : [502, 503, 504].includes(status)
        ? `status ${status} from a proxy: the relay behind it is down or cannot be reached`
        : `status ${status} is not a gateway's answer; check the address (redirects are not followed)`;
  const waitMs = typeof retryAfterMs === "number" ? retryAfterMs : retryAfterS * 1000;
  return new RefusedError(`${url}: ${text}`, status, problem, waitMs > 0 ? waitMs : 0);
}

/** Returns what a refusal with status 429 names as exceeded: `requests`, `bytes`, `burst` or `cpu`. */
export function exceeded({ status, problem }: RefusedError): unknown {
  return status === 429 ? problem["exceeded"] : undefined;
}

/** Runs a parser, and blames the relay for whatever it throws. */
export function parsing<T>(url: string, parse: () => T): T {
  try {
    return parse();
  } catch (error) {
    if (error instanceof LuxRelayError) throw error;
    throw new RemoteError(`${url}: unexpected response: ${describe(error).slice(0, 200)}`);
  }
}

/** Returns why an answer calls a service impaired; empty if it does not. */
export function impairmentOf(answer: JsonObject, service: string): string {
  const entry = (answer["impaired"] as Partial<Record<string, JsonObject>> | null | undefined)?.[service];
  const reason = entry?.["reason"];
  // Only a short, printable reason is taken, because it goes into warnings.
  return entry ? (typeof reason === "string" && /^[ -~]{1,200}$/.test(reason) ? reason : "it is impaired") : "";
}
