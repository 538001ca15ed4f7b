/**
 * Whether signatures are bound decides which messages are valid, so it is not left to the relay whose messages are
 * checked. Unless the application has chosen, the first user of a `connect` asks all relays, and most decide.
 */

import type { Connection } from "./connection.js";
import { logWarning, RemoteError } from "./errors.js";
import type { Http } from "./http.js";
import type { JsonObject } from "./json.js";
import { probeRelay } from "./probe.js";
import { waitUpTo } from "./wait.js";

/** How long opening waits for relays that neither answer nor refuse the connection. */
const VOTES_MS = 1000;

/** Without an entry while there has only been a tie. */
const decided = new WeakMap<Connection, string>();

/** Those that have warned of one relay under two addresses. */
const warned = new WeakSet<Connection>();

/** Returns the name to which a relay says that signatures are bound; empty if they are not. */
export function boundNetworkOf({ signing, network }: JsonObject): string {
  return signing === "bound" && typeof network === "string" ? network : "";
}

/** A relay whose file sets no id may still belong to a network that has one. */
function networksDiffer(x: JsonObject, y: JsonObject): boolean {
  return ["network", "networkId"].some((name) => x[name] && y[name] && x[name] !== y[name]);
}

/** Throws unless a relay that has just given its limits signs as most do, and is of their network. */
export async function requireMajority(own: Http, all: readonly Http[]): Promise<void> {
  const { connection } = own;
  const ours = own.state.probe.last?.limits ?? {};
  const answers = (): [string, JsonObject][] =>
    all.flatMap(({ url, state: { probe } }) => (probe.last ? [[url, probe.last.limits]] : []));
  const sides = (): [string, string[]][] => {
    const urls = new Map<string, string[]>();
    for (const [url, limits] of answers())
      urls.set(boundNetworkOf(limits), [...(urls.get(boundNetworkOf(limits)) ?? []), url]);
    return [...urls].sort((x, y) => y[1].length - x[1].length);
  };
  const chosen = connection.boundNetwork !== undefined;
  if (!chosen && !decided.has(connection)) {
    const asked = all.filter(({ state }) => !state.probe.last && !state.silent).map((http) => probeRelay(http, true));
    const enough = asked.map(async (answer) => {
      await answer;
      const agreeing = answers().filter(
        ([, x]) => boundNetworkOf(x) === boundNetworkOf(ours) && !networksDiffer(x, ours),
      );
      if (2 * agreeing.length <= all.length) throw new RemoteError("no majority yet");
    });
    await waitUpTo(
      VOTES_MS,
      Promise.any(enough).catch(() => undefined),
    );
    own.signal.throwIfAborted();
  }
  const [same] = answers().find(([url, { peerId }]) => url !== own.url && peerId && peerId === ours["peerId"]) ?? [];
  if (same && !warned.has(connection)) {
    warned.add(connection);
    logWarning(new Error(`${own.url} and ${same} are one relay, so neither checks the other`));
  }
  const [most, next] = sides();
  if (most && most[1].length !== next?.[1].length) decided.set(connection, most[0]);
  if (!chosen && decided.get(connection) !== boundNetworkOf(ours)) {
    const said = sides().map(
      ([name, urls]) => `${name ? `bound to ${JSON.stringify(name)}` : "not bound"} at ${urls.join(", ")}`,
    );
    throw new RemoteError(
      `the relays disagree on signatures: ${said.join("; ")}; connect() takes the right boundNetwork`,
    );
  }
  // Or a first relay could shut the others out by naming another.
  if (2 * answers().filter(([, limits]) => networksDiffer(limits, ours)).length > answers().length) {
    throw new RemoteError(`${own.url} is of another network than the other relays`);
  }
}
