/**
 * Keeps a topic that a consortium's roster limits to some members away from the relays of other firms.
 *
 * Such a relay would accept the topic, for its own firm's programs, and pass it to nobody. A relay's word counts for
 * itself and for those after it in the list, so a spare one that lies cannot turn the client away from its first.
 *
 * A relay cannot tell a partner's client from its own firm's, so it never refuses one for a limit. A client that has
 * failed over to a partner therefore asks it before each publish. The partner's roster may be old, so the client also
 * goes on asking the earlier relays.
 *
 * The absence of a limit proves nothing, since any statement may be older than the topic. A payload therefore leaves
 * the first relay's firm only if that firm has called its topic shared while the client was publishing to it, and
 * still does in the newest statement of any of its relays.
 */

import { orNothing, RefusedError } from "./errors.js";
import { Http } from "./http.js";
import type { JsonObject } from "./json.js";
import { covers } from "./patterns.js";
import { probeRelay } from "./probe.js";
import type { RelayState } from "./relay-state.js";

/** So long, a relay's statement serves all calls but those that publish at a partner's relay. */
const FRESH_MS = 5000;
/** An earlier relay that is frozen holds up a call, so the next question waits this much longer. */
const PAUSE_FACTOR = 12;
const TOPICS_MAX = 4096;

const said = (http: Http): JsonObject | undefined => http.state.probe.last?.limits;
const askedAt = (http: Http): number => http.state.probe.last?.askedAt ?? -Infinity;
const listed = (value: unknown): unknown[] => (Array.isArray(value) ? value : []);

/** Relays with one token are taken to be of one firm unless they say otherwise, or outnumber its cluster. */
function arePeers(x: Http, y: Http): boolean {
  const lists = (one: Http, other: Http): boolean =>
    listed(said(one)?.["replicaRelays"]).includes(said(other)?.["peerId"]);
  const { urls, tokens } = x.connection;
  const count = urls.filter((url) => !tokens || tokens.get(url) === x.tokenSource).length;
  const fits = [x, y].every((each) => !said(each)?.["firm"] || listed(said(each)?.["replicaRelays"]).length >= count);
  return x.url === y.url || (fits && x.tokenSource === y.tokenSource) || (lists(x, y) && lists(y, x));
}

/** By the relay's own word, or that of a relay of its cluster. */
function firmOf(http: Http, all: readonly Http[]): unknown {
  const firms = [http, ...all.filter((each) => arePeers(http, each))].map((each) => said(each)?.["firm"]);
  return firms.find((each) => typeof each === "string");
}

function areOfOneFirm(x: Http, y: Http, all: readonly Http[]): boolean {
  const [first, second] = [firmOf(x, all), firmOf(y, all)];
  return first && second ? first === second : arePeers(x, y);
}

function excludes(http: Http, firm: unknown, topic: string): boolean {
  return listed(said(http)?.["limitedTopics"]).some((each) => {
    const { pattern, members } = Object(each) as JsonObject;
    return typeof pattern === "string" && covers(pattern, topic) && !listed(members).includes(firm);
  });
}

function shares(http: Http, topic: string): boolean {
  const isCovered = listed(said(http)?.["sharedTopics"]).some((each) => covers(String(each), topic));
  return isCovered && !topic.endsWith("/dead-letters");
}

/** Returns whether a firm's newest statement shares a topic, and a fresh one has while the client published to it. */
function callsShared(newest: Http, used: Set<string>, topic: string, now: number): boolean {
  if (!shares(newest, topic)) return false;
  if (now - askedAt(newest) < FRESH_MS) {
    used.delete(topic); // a set keeps the order of insertion, so the least recently used goes first
    const [oldest = ""] = used.add(topic);
    if (used.size > TOPICS_MAX) used.delete(oldest);
  }
  return used.has(topic);
}

/** By the state of the partner's relay: the earlier relay that was asked last, and when the next is due. */
const turns = new WeakMap<RelayState, { index: number; dueAt: number }>();

/** Asks them in turns, but not at once after the move: they have just failed. */
async function askAnEarlierRelay(http: Http, earlier: readonly Http[]): Promise<void> {
  const began = performance.now();
  const turn = turns.get(http.state) ?? { index: -1, dueAt: began + FRESH_MS };
  turns.set(http.state, turn);
  const index = (turn.index + 1) % earlier.length;
  if (began < turn.dueAt || !earlier[index]) return;
  Object.assign(turn, { index, dueAt: Infinity });
  try {
    await orNothing(probeRelay(earlier[index], true));
  } finally {
    turn.dueAt = performance.now() + Math.max(FRESH_MS, PAUSE_FACTOR * (performance.now() - began));
  }
}

/** Throws unless a relay may be used for some topics or patterns. A client of one firm asks nothing. */
export async function requireWithinLimits(http: Http, topics: readonly string[], publishes = false): Promise<void> {
  const { connection, signal } = http;
  if (connection.urls.length < 2) return;
  const all = connection.urls.map((url) => new Http(url, connection, "", signal));
  if (all.every((each) => each.tokenSource === http.tokenSource && areOfOneFirm(http, each, all))) return;
  const began = performance.now();
  if (began - askedAt(http) >= FRESH_MS) await probeRelay(http, true);
  const trusted = all.slice(0, connection.urls.indexOf(http.url) + 1);
  const [first = http] = all;
  const isOwn = (each: Http): boolean => areOfOneFirm(first, each, all);
  const isPartner = trusted.some((each) => said(each)?.["firm"]) && !isOwn(http);
  if (isPartner) {
    await askAnEarlierRelay(http, trusted.slice(0, -1));
    // A request that was under way may have been answered before the limit came; the next one is new.
    while (publishes && askedAt(http) < began) await probeRelay(http, true);
  }
  const firm = firmOf(http, all);
  const newest = all.reduce((x, y) => (askedAt(y) > askedAt(x) && isOwn(y) ? y : x));
  const isShared = (topic: string): boolean =>
    callsShared(newest, first.state.sharedTopics, topic, began) &&
    !excludes(newest, firm, topic) &&
    // A partner that does not share it would acknowledge messages that never reach the first firm.
    shares(http, topic);
  const barred = topics.find(
    (topic) => (publishes && !isShared(topic) && isPartner) || trusted.some((each) => excludes(each, firm, topic)),
  );
  if (barred === undefined) return;
  const unheard = all.filter((each) => !said(each) && !each.state.silent);
  await Promise.all(unheard.map((each) => orNothing(probeRelay(each, true))));
  if (all.every((each) => areOfOneFirm(http, each, all))) return;
  throw new RefusedError(`${http.url} is not of a firm that is known to share ${barred}`, 403, {
    code: "gateway.refused",
  });
}
