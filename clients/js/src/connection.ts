/** `connect`: the relays and credentials that publishers and subscribers use. */

import { openWebSocket } from "#websocket";

import { ArgumentError, requirePositive } from "./errors.js";
import { type TokenCallback, TokenSource } from "./token.js";

const RELAYS_MAX = 16;

export interface ConnectOptions {
  /** How long a relay may be silent while an answer is due: 10 s, or 5 s with several relays. */
  timeoutMs?: number;
  /** How long `open` tries relays that have not answered yet: 5 s. */
  connectMs?: number;
  /** Allows sending the token to another machine without TLS. */
  tokenInClear?: boolean;
  /** Gives relays only the ids of topics, except to join a group. No pattern and no token's prefix then matches. */
  withholdTopics?: boolean;
  /** The network's name if its signatures are bound, or "" if not. By default, what most relays say. */
  boundNetwork?: string;
  /** Replaces the platform's `fetch`. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
  /** Replaces `new WebSocket`. */
  webSocket?: (url: string, protocols: string[]) => WebSocket;
}

/** The result of `connect`. */
export interface Connection extends Readonly<Required<Omit<ConnectOptions, "tokenInClear" | "boundNetwork">>> {
  readonly boundNetwork?: string | undefined;
  readonly urls: readonly string[];
  readonly token: TokenSource;
  /** By URL, if each relay has its own; `token` is then empty. */
  readonly tokens?: ReadonlyMap<string, TokenSource>;
  /** Forgets the token, closes the sockets and ends what reads. A later call asks the token callback again. */
  logout(): void;
}

function gatewayUrl(address: unknown, needsTls: boolean): string {
  let url: URL | undefined;
  try {
    if (typeof address === "string") url = new URL(address.includes("://") ? address : `http://${address.trim()}`);
  } catch {
    // Reported below, without the address, which may contain a password.
  }
  if (!url || !/^https?:$/.test(url.protocol) || url.username || url.password || url.search || url.hash) {
    throw new ArgumentError("a relay is host:port, or an http or https URL without a user or a query");
  }
  const loopback = /^(localhost|127(\.\d+){3}|\[::1\])$/.test(url.hostname);
  if (needsTls && url.protocol === "http:" && !loopback) {
    throw new ArgumentError(`the token would travel to ${url.host} in clear: use https, or set tokenInClear`);
  }
  return url.href.replace(/\/+$/, "");
}

/**
 * Describes the relays to use. Nothing is sent until a publisher or subscriber opens.
 *
 * @param relays One gateway, or several of one network in order of preference. An object with a token for each
 *   address sends each relay its own token and no other.
 * @param token A bearer token for all of them, or a callback that returns a fresh one.
 */
export function connect(
  relays: string | readonly string[] | Readonly<Record<string, string | TokenCallback>> = "127.0.0.1:9643",
  token: string | TokenCallback = "",
  options: ConnectOptions = {},
): Connection {
  const listed = typeof relays === "string" ? relays.split(",") : relays;
  const isList = Array.isArray(listed);
  if (!isList && token) throw new ArgumentError("give one token for all relays, or an object with one for each");
  const pairs = isList ? listed.map((each) => [each, token] as const) : Object.entries(Object(listed) as object);
  const sources = new Map<unknown, TokenSource>();
  const sourceOf = (own: string | TokenCallback): TokenSource => {
    const source = sources.get(own) ?? new TokenSource(own);
    sources.set(own, source);
    return source;
  };
  const tokens = new Map<string, TokenSource>();
  for (const [address, own] of pairs as [string, string | TokenCallback][]) {
    const url = gatewayUrl(address, !!own && !options.tokenInClear);
    const source = sourceOf(own);
    if ((tokens.get(url) ?? source) !== source) throw new ArgumentError(`${url} is listed with two tokens`);
    tokens.set(url, source);
  }
  const urls = [...tokens.keys()];
  if (!urls.length || urls.length > RELAYS_MAX) throw new ArgumentError(`give 1 to ${RELAYS_MAX} relays`);
  const { timeoutMs = urls.length > 1 ? 5000 : 10_000, connectMs = 5000 } = options;
  requirePositive({ timeoutMs, connectMs });
  return {
    urls,
    token: sourceOf(token),
    ...(!isList && { tokens }),
    logout: () => {
      for (const source of sources.values()) source.logout();
    },
    timeoutMs,
    connectMs,
    withholdTopics: !!options.withholdTopics,
    boundNetwork: options.boundNetwork,
    fetch: (url, init) => (options.fetch ?? fetch)(url, init),
    webSocket: options.webSocket ?? openWebSocket,
  };
}
