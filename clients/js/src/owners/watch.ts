/**
 * Keeps one topic's `OwnerPolicy` up to date. A round asks all relays at once, and its documents take effect together
 * at its end, so a relay that is quick to serve an old version decides nothing. A round needs one answer, and waits a
 * period for the others; all topics together wait only briefly for one that has missed that before.
 *
 * A relay that has missed a round, or failed as in an outage, is absent. It may have the version that admits a sender,
 * so refusals wait for it. Its absence uses up an allowance of one turn, which grows back slowly while it answers.
 */

import { fromHex, toHex } from "../bytes.js";
import type { Connection } from "../connection.js";
import { isRelayError, logWarning, PolicyError, RefusedError, RemoteError, UnreachableError } from "../errors.js";
import { Failover } from "../failover.js";
import type { Gateway } from "../gateway.js";
import { array, string } from "../json.js";
import { TURN_PERIODS } from "../reader/machine.js";
import { type Store, storing, valueName } from "../store.js";
import { Condition, sleep } from "../wait.js";
import { decodeDocument, OwnerPolicy } from "./policy.js";

/** No message is judged by a round that began longer ago. */
const FRESH_PERIODS = 3;
const REST_MS = 200;
const LATE_SHARE = 0.1;
/** Of the time for which a relay answers: what its allowance gains. */
const REGAINED_SHARE = 0.25;
/** A wait ends with a round, so after the allowance. That excess has to be regained too. */
const OVERDRAWN_PERIODS = 2;
const PAGES_MAX = 80;
const DOCUMENTS_MAX = 256;

/** All that has come, for the readers of a connection. The cursors are by relay. */
interface Known {
  policy: OwnerPolicy;
  readonly cursors: string[];
  /** Whose policy a relay has served while the named owner had none. */
  otherOwner?: string | undefined;
  hasWarned?: boolean;
}
const knownOf = new WeakMap<Connection, Map<string, Known>>();

/** What all topics know of a relay. A stream waits for them in turn, and must not pay one timeout for each. */
interface Presence {
  /** It has missed a round, and has not answered within a period since. */
  isLate: boolean;
  /** When it failed a round, if it has not answered for any topic since. */
  absentSince: number;
  /** The end of the last wait for it while it was late. */
  waitedUntil: number;
}
const presencesOf = new WeakMap<Connection, Presence[]>();

interface Source {
  readonly presence: Presence;
  readonly gateway: Gateway;
  readonly index: number;
  isAsking?: boolean;
  /** The last round for which it has answered or failed, by the time at which that began. */
  doneFor: number;
  fault?: Error | undefined;
  /** When it last gave a page that was news, and had more. */
  progressAt: number;
  isAbsent?: boolean;
  /** In periods. */
  allowance: number;
}

/** Returns whether asking again may help. */
export function mayPass(error: unknown): boolean {
  if (!(error instanceof RefusedError)) return error instanceof UnreachableError;
  return error.status === 429 || error.status >= 500 || !error.problem["code"];
}

export class PolicyWatch {
  /** As of the end of the last round that a relay has answered, and when that began. */
  policy: OwnerPolicy;
  beganAt = -Infinity;
  #freshUntil = -Infinity;
  #askedAt = -Infinity;
  #endedAt = -Infinity;
  #round: Promise<void> | undefined;
  #known: Known | undefined;
  #network = "";
  #saved: Uint8Array | undefined;
  /** The relay that gave the last node. */
  #nodeSource: Source | undefined;
  readonly #sources: Source[];
  readonly #changed = new Condition();

  constructor(
    private readonly connection: Connection,
    /** Those of the reader, which may follow a pattern. */
    private readonly reader: Failover,
    readonly topic: string,
    owner: string,
    private readonly store: Store | undefined,
  ) {
    const { all, namespace } = new Failover(connection, topic, reader.signal);
    const presences = presencesOf.get(connection) ?? [];
    presencesOf.set(connection, presences);
    this.#sources = all.map((gateway, index) => ({
      presence: (presences[index] ??= { isLate: false, absentSince: Infinity, waitedUntil: -Infinity }),
      gateway,
      index,
      doneFor: -Infinity,
      progressAt: -Infinity,
      allowance: TURN_PERIODS,
    }));
    this.policy = new OwnerPolicy(namespace, owner);
  }

  /** The relays whose answer `policy` lacks. */
  get absent(): Source[] {
    return this.#sources.filter(({ isAbsent }) => isAbsent);
  }

  /** An absent relay for which a refusal has to wait. */
  get awaited(): Source | undefined {
    const since = this.#endedAt - TURN_PERIODS * this.reader.failoverMs;
    return this.absent.find(({ allowance, presence }) => allowance > 0 && presence.absentSince > since);
  }

  /** Throws what keeps the policy from being applied. Any relay can sign a policy, so that alone is no error. */
  async open(): Promise<void> {
    await this.refresh(-Infinity);
    const name = this.#nameFor(this.#known?.otherOwner ?? "");
    if (this.#mismatch && (await storing(name, async () => this.store?.get(name)))) {
      throw new PolicyError(`${this.#mismatch}; the store was used with the former`);
    }
  }

  get #mismatch(): string {
    const [other, { newest, named }] = [this.#known?.otherOwner, this.policy];
    return other && !newest
      ? `${this.topic}: relays serve a policy of ${other}, and none of the named owner ${named}`
      : "";
  }

  /** Whether `policy` may be used. A round begins early, so that nobody has to wait for it. */
  isFresh(): boolean {
    const now = performance.now();
    if (now >= this.#askedAt + this.reader.failoverMs) this.#start().catch(() => undefined); // `refresh` throws it
    return now < this.#freshUntil && !this.policy.obstacle;
  }

  /** Resolves after a round that began at a time or later, if `policy` is then fresh. */
  async refresh(since: number): Promise<void> {
    await this.#await(since);
    const { obstacle } = this.policy;
    if (obstacle) throw new PolicyError(`${this.topic}: ${obstacle}, which a client cannot check`);
  }

  /** The same for a sender, which need not know who else may write. It also begins the next round early. */
  keepFresh(since: number): Promise<void> {
    this.isFresh();
    return this.#await(since);
  }

  async #await(since: number): Promise<void> {
    while (this.beganAt < since || performance.now() >= this.#freshUntil) await this.#start();
  }

  /** Gets a node of a retired key's list; throws `UnreachableError` if no relay gives it. */
  async fetch(node: string): Promise<void> {
    const path = `/v1/namespaces/${this.policy.namespace}/policy/documents?cursor=ffff${node}`;
    const rank = (source: Source): number => (source.isAbsent ? 2 : +(source !== this.#nodeSource));
    for (const source of [...this.#sources].sort((x, y) => rank(x) - rank(y))) {
      try {
        const bytes = await source.gateway.json(path, (value) => fromHex(string(array(value["documents"])[0] ?? "")));
        if (!this.policy.nodes.take(node, bytes)) continue;
        this.#nodeSource = source;
        return;
      } catch (error) {
        if (!isRelayError(error)) throw error;
      }
    }
    throw new UnreachableError(`${this.topic}: no relay gives the owner's list of a retired key's messages`);
  }

  #start(): Promise<void> {
    return (this.#round ??= this.#ask().finally(() => {
      [this.#round, this.#endedAt] = [undefined, performance.now()];
    }));
  }

  async #ask(): Promise<void> {
    const { reader, store } = this;
    const [{ signal, failoverMs }, sources] = [reader, this.#sources];
    const restMs = this.#endedAt + REST_MS - performance.now();
    if (restMs > 0) await sleep(restMs, signal);
    const known = (this.#known ??= await this.#restore());
    const began = (this.#askedAt = performance.now());
    for (const source of sources) if (!source.isAsking) void this.#follow(source, known);
    const hasAnswer = (): boolean => sources.some(({ doneFor, fault }) => doneFor === began && !fault);
    const deadline = ({ index, progressAt, presence }: Source): number => {
      if (presence.isLate && began >= presence.waitedUntil + failoverMs) {
        // The relay in use has accepted the messages, so it is the first to have their version.
        presence.waitedUntil = began + failoverMs * (reader.all[index] === reader.current ? 1 : LATE_SHARE);
      }
      return Math.max(presence.isLate ? presence.waitedUntil : began + failoverMs, progressAt + failoverMs);
    };
    let waiting;
    while ((waiting = sources.filter(({ doneFor }) => doneFor < began)).length) {
      const leftMs = hasAnswer() ? Math.max(...waiting.map(deadline)) - performance.now() : Infinity;
      if (leftMs <= 0) break;
      await this.#changed.wait(leftMs, signal);
      signal.throwIfAborted();
    }
    for (const { presence } of waiting) presence.isLate = true;
    const faults = hasAnswer() ? [] : sources.map(({ fault }) => fault);
    const fault = faults.find(mayPass) ?? faults.find((each) => !isRelayError(each)) ?? faults[0];
    if (fault) throw fault;
    const { policy } = known;
    // A version that has dropped the keyring would make the next run take the topic for a plain one.
    const bytes = policy.isEncrypted && !policy.newest?.keyring ? undefined : policy.newest?.bytes;
    if (store && bytes && bytes !== this.#saved) {
      // As with a position, a store that fails does not end the reading.
      const name = this.#nameFor(policy.named);
      const save = (): Promise<void> => store.set(name, toHex(bytes));
      await storing(name, save).then(() => (this.#saved = bytes), logWarning);
    }
    [this.policy, this.beganAt] = [policy, began];
    this.#freshUntil = Math.max(began + FRESH_PERIODS * failoverMs, performance.now() + failoverMs);
    const periods = (performance.now() - this.#endedAt) / failoverMs;
    for (const source of sources) {
      const left = source.allowance + periods * (source.isAbsent ? -1 : REGAINED_SHARE);
      source.allowance = Math.min(Math.max(left, -OVERDRAWN_PERIODS), TURN_PERIODS);
      source.isAbsent = waiting.includes(source) || mayPass(source.fault);
      if (source.isAbsent) source.presence.absentSince = Math.min(source.presence.absentSince, performance.now());
    }
    if (this.#mismatch && !known.hasWarned) {
      known.hasWarned = true;
      logWarning(new PolicyError(this.#mismatch));
    }
  }

  #nameFor(owner: string): string {
    return valueName("policy", this.#network, this.topic, owner);
  }

  async #restore(): Promise<Known> {
    const { reader, store, connection } = this;
    this.#network = (await reader.knownLimits(reader.current)).network;
    const name = this.#nameFor(this.policy.named);
    const all = knownOf.get(connection) ?? new Map<string, Known>();
    const known = all.get(name) ?? { policy: this.policy, cursors: [] };
    knownOf.set(connection, all.set(name, known));
    await storing(name, async () => {
      const text = await store?.get(name);
      if (text === undefined) return;
      const version = decodeDocument(fromHex(text));
      if (!version || !("rank" in version)) throw new Error("it is no signed policy");
      [known.policy, this.#saved] = [known.policy.withNewest(version), version.bytes];
    });
    return known;
  }

  /** Reads a relay's documents, and again if another round has begun meanwhile. */
  async #follow(source: Source, known: Known): Promise<void> {
    source.isAsking = true;
    for (let askedAt; source.doneFor < (askedAt = this.#askedAt);) {
      const startedAt = performance.now();
      try {
        await this.#read(source, known);
        source.presence.isLate = performance.now() - startedAt >= this.reader.failoverMs;
        [source.fault, source.presence.absentSince] = [undefined, Infinity];
      } catch (error) {
        source.presence.isLate ||= performance.now() - startedAt >= this.reader.failoverMs;
        source.fault = error as Error;
      }
      source.doneFor = askedAt;
      this.#changed.notify();
    }
    source.isAsking = false;
  }

  async #read(source: Source, known: Known): Promise<void> {
    const { gateway, index } = source;
    for (let pages = 0; pages < PAGES_MAX; pages++) {
      const cursor = known.cursors[index];
      const path = `/v1/namespaces/${this.policy.namespace}/policy/documents${cursor ? `?cursor=${cursor}` : ""}`;
      const [documents, next, hasMore] = await gateway.json(path, (value) => {
        const listed = array(value["documents"]).slice(0, DOCUMENTS_MAX);
        const next = toHex(fromHex(string(value["nextCursor"]).slice(0, 512)));
        return [listed.map((each) => fromHex(string(each))), next, value["hasMore"]] as const;
      });
      const before = known.policy;
      [known.policy, known.cursors[index]] = [before.merged(documents, this.#network), next];
      known.otherOwner ??= known.policy.otherOwner(documents, this.#network);
      if (!hasMore) return;
      // Only the owner's signatures buy a relay more time.
      if (known.policy !== before) source.progressAt = performance.now();
    }
    throw new RemoteError(`${gateway.http.url}: the policy's documents have no end`);
  }
}
