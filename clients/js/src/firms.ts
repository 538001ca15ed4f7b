/**
 * Keeps a topic that a consortium's roster limits to some members away from the relays of other firms.
 *
 * Such a relay would accept the topic, for its own firm's programs, and pass it to nobody. A relay's word counts for
 * itself and for those after it in the list, so a spare one that lies cannot turn the client away from its first.
 */

import { orNothing, RefusedError } from "./errors.js";
import { Http } from "./http.js";
import type { JsonObject } from "./json.js";
import { covers } from "./patterns.js";
import { probeRelay } from "./probe.js";

/** So long, a relay's statement serves all calls; a new limit counts from then on. */
const FRESH_MS = 5000;

const said = (http: Http): JsonObject | undefined => http.state.probe.last?.limits;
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

/** By the relay's own word, or that of a relay of its cluster; a release before 0.7.0 names none. */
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

/** Throws unless a relay may be used for some topics or patterns. A client of one firm asks nothing. */
export async function requireWithinLimits(http: Http, topics: readonly string[]): Promise<void> {
  const { connection, signal } = http;
  if (connection.urls.length < 2) return;
  const all = connection.urls.map((url) => new Http(url, connection, "", signal));
  if (all.every((each) => each.tokenSource === http.tokenSource && areOfOneFirm(http, each, all))) return;
  if (performance.now() - (http.state.probe.last?.askedAt ?? -Infinity) >= FRESH_MS) await probeRelay(http, true);
  const firm = firmOf(http, all);
  const trusted = all.slice(0, connection.urls.indexOf(http.url) + 1);
  const barred = topics.find((topic) => trusted.some((each) => excludes(each, firm, topic)));
  if (barred === undefined) return;
  const unheard = all.filter((each) => !said(each) && !each.state.silent);
  await Promise.all(unheard.map((each) => orNothing(probeRelay(each, true))));
  if (all.every((each) => areOfOneFirm(http, each, all))) return;
  const what = `${http.url} is not of a firm to which the roster limits ${barred}`;
  throw new RefusedError(`${what}; list only relays of the limit's members`, 403, { code: "gateway.refused" });
}
