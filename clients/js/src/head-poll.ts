/**
 * Asks a relay for the heads that have changed, which costs nothing for idle lanes. While that answer is incomplete (at
 * first, and after a burst) all heads are listed, a page at a time.
 */

import type { Claims } from "./claims.js";
import { RefusedError } from "./errors.js";
import { changesOf, type Gateway, type LaneEnd } from "./gateway.js";
import { inGroupsOf, type Watched } from "./head-streams.js";
import type { Http } from "./http.js";
import { jsonOf } from "./json.js";
import { parsing } from "./responses.js";

/** Listing up to so many lanes costs a busy relay less than finding them among all its changes. */
const FEW_LANES = 32;
/** So many ids fit into a path. */
const TOPICS_MAX = 32;

/** The changed heads of one topic, or of one reader's patterns. */
export class HeadPoll {
  readonly #cursors = new Map<string, string>();
  #page = "";
  /** Whether changes were missed after the listing under way began. */
  #listAgain = false;
  /** All heads fit into one small page, so the relay is not asked for changes. */
  #hasFew = false;

  constructor(private readonly gateway: Gateway) {}

  /** Whether `nextPage` has more. */
  get isListing(): boolean {
    return !!this.#page;
  }

  /** Returns the changed heads, the latest first, and a page of all heads if that is needed. */
  async next(): Promise<LaneEnd[]> {
    const found: LaneEnd[][] = [];
    let complete = !this.#hasFew;
    for (const scope of complete ? this.gateway.scopes : []) {
      try {
        const [lanes, cursor, all] = await this.gateway.changes(scope, this.#cursors.get(scope));
        found.push(lanes);
        this.#cursors.set(scope, cursor);
        complete &&= all;
      } catch (error) {
        if (!(error instanceof RefusedError)) throw error;
        complete = false; // the token does not allow this pattern
      }
    }
    this.#listAgain ||= !complete;
    if (!this.isSettled) found.push(await this.nextPage());
    return found.flat();
  }

  /** Whether all heads up to the last `next` have been returned. */
  get isSettled(): boolean {
    return !this.#page && !this.#listAgain;
  }

  async nextPage(): Promise<LaneEnd[]> {
    const [heads, cursor] = await this.gateway.heads(this.#page);
    this.#listAgain &&= !!this.#page;
    this.#hasFew = !this.#page && !cursor && heads.length <= FEW_LANES;
    this.#page = cursor;
    // A head without messages may be of a lane that the position and the reader's relay have both dropped.
    return heads.filter((head) => head.latestSeq > head.floorSeq);
  }
}

/** Polls one witness for all readers. While no topic changes, one request answers for many. */
export class ReadersPoll {
  #polls = new WeakMap<Claims, HeadPoll>();
  /** A place in the relay's log of changes, so it is valid for any topics. */
  #cursor = "";

  constructor(private readonly http: Http) {}

  async poll(watched: readonly Watched[]): Promise<void> {
    try {
      const unchanged = await this.#unchanged(watched.filter(({ relays }) => !relays.patterns));
      const until = performance.now() + this.http.connection.timeoutMs;
      for (const each of watched) await this.#pollOne(each, unchanged.has(each), until);
    } catch (error) {
      [this.#polls, this.#cursor] = [new WeakMap(), ""]; // cursors may not outlast a restart
      throw error;
    }
  }

  async #pollOne({ relays, gateway, claims }: Watched, unchanged: boolean, until: number): Promise<void> {
    const known = this.#polls.get(claims);
    const begins = !known || (claims.lossy && !known.isListing);
    if (!begins && unchanged && known.isSettled) return;
    const poll = begins ? new HeadPoll(gateway) : known;
    this.#polls.set(claims, poll);
    if (begins) claims.lossy = false;
    try {
      for (let heads = await poll.next(); ; heads = await poll.nextPage()) {
        const before = claims.lanes.size;
        for (const head of heads) claims.add(head);
        // Pages without end must not keep the client busy, and many unmet claims are enough for the next audit.
        const isFull = new Set(heads.map(({ lane }) => lane)).size > FEW_LANES;
        const hasEnough = claims.lanes.size > before + FEW_LANES;
        if (!poll.isListing || !isFull || hasEnough || performance.now() > until) return;
      }
    } catch (error) {
      if (!relays.signal.aborted) throw error;
    }
  }

  /** Returns the readers in whose topics nothing has changed since the last call. */
  async #unchanged(watched: readonly Watched[]): Promise<Set<Watched>> {
    const found = new Set<Watched>();
    let next = "";
    for (const group of inGroupsOf(TOPICS_MAX, watched.length > 1 ? watched : [])) {
      const ids = [...new Set(group.map(({ gateway }) => gateway.namespace))];
      // A token that is limited to prefixes needs the names.
      const names = group.flatMap(({ gateway: { http } }) => (http.namesTopic ? encodeURIComponent(http.topic) : []));
      const path = `/v1/changes?namespaces=${ids.join()}&limit=1&cursor=${encodeURIComponent(this.#cursor)}`;
      const answer = await this.http.send(path, { headers: names.length ? { "Luxrelay-Topic": names.join() } : {} });
      if (answer.status !== 200) break;
      const [lanes, cursor, complete] = parsing(this.http.url, () => changesOf(jsonOf(answer)));
      next ||= cursor;
      if (this.#cursor && complete && !lanes.length) for (const each of group) found.add(each);
    }
    this.#cursor = next;
    return found;
  }
}
