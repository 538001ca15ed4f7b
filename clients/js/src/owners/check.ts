/**
 * Applies the owners' policies to the messages of one reader, which awaits `settle` and then asks `counts`. Before a
 * refusal all relays are asked again, since the sender may just have been added. One round serves all messages that had
 * arrived when it began, and for a moment those that could not be the first of a new version. A refusal also
 * waits for a relay that has not answered, within the allowance that `PolicyWatch` gives it.
 */

import { contentsOf } from "../blob/read.js";
import { toHex } from "../bytes.js";
import type { Connection } from "../connection.js";
import { isEncrypted, OVERHEAD_BYTES } from "../encryption/marker.js";
import { ArgumentError, DecryptionError, logWarning } from "../errors.js";
import type { Refused } from "../events.js";
import type { Failover } from "../failover.js";
import { isUnverifiable } from "../header.js";
import { openPolicyHash, topicNamespace } from "../namespace.js";
import type { MessageRecord } from "../records.js";
import { addressOf } from "../schemes.js";
import { addressFrom } from "../senders.js";
import type { Store } from "../store.js";
import type { OwnerPolicy } from "./policy.js";
import { mayPass, PolicyWatch } from "./watch.js";

/** The address of the owner of each of some topics. */
export type Owners = Readonly<Record<string, string>>;

/** Refused senders, and their lanes. Forgetting one costs a round, or the report of a gap. */
const REMEMBERED_MAX = 4096;
const QUIET_MS = 1000;
const RETRY_MS = 1000;
const RETRY_PERIODS = 0.2;
export const ABSENT_RELAY = "a listed relay has not answered for the owner's policy";

function remember<T>(table: Map<string, T>, key: string, value: T): void {
  table.delete(key);
  if (table.set(key, value).size > REMEMBERED_MAX) table.delete(table.keys().next().value ?? "");
}

/** Honest relays admit only a header that names their policy, so the marker under the default one means nothing. */
function mayBeEncrypted({ header, topic, payload }: MessageRecord): boolean {
  if (header.policyHash === openPolicyHash(topic.namespace)) return false;
  // A relay that hides the policy can hold back the payload too.
  if (!payload) return header.blobLen >= OVERHEAD_BYTES && !isUnverifiable(header);
  return contentsOf(payload).some((each) => isEncrypted(each.payload));
}

/** Returns the owners by topic. A `Map`, or a key that matches no topic, would silently check nothing. */
export function checkedOwners(given: Owners | undefined = {}): Map<string, string> {
  const isPlain = Object.prototype.toString.call(given) === "[object Object]";
  if (!isPlain || Object.keys(given).some((topic) => topic.includes("*") || !topicNamespace(topic))) {
    throw new ArgumentError("owners must be an object with an address for each topic, and no pattern");
  }
  return new Map(Object.entries(given).map(([topic, owner]) => [topic, addressFrom(owner, "an owner")]));
}

export class OwnerCheck {
  readonly #owners: Map<string, string>;
  readonly #watches = new Map<string, PolicyWatch>();
  readonly #quietUntil = new Map<PolicyWatch, number>();
  /** The topics, senders and policy hashes of messages that were refused after a round. */
  readonly #asked = new Map<string, true>();
  /** The lanes of senders that are not admitted; false if the owner lists a message. */
  readonly #lanes = new Map<string, readonly [PolicyWatch, Uint8Array] | false>();

  constructor(
    private readonly connection: Connection,
    private readonly relays: Failover,
    owners: Owners | undefined,
    private readonly store?: Store,
  ) {
    this.#owners = checkedOwners(owners);
  }

  /** Throws what keeps a topic's policy from being applied. */
  async open(topic: string): Promise<void> {
    await this.#watch(topic)?.open();
  }

  /** Returns the policy of a topic that has an owner, as the last round has found it. */
  policyOf(topic: string): OwnerPolicy | undefined {
    return this.#watch(topic)?.policy;
  }

  /** Resolves after a round that began at a time or later. */
  async refresh(topic: string, since: number): Promise<void> {
    await this.#watch(topic)?.refresh(since);
  }

  /** The same, but an open reader outlasts an outage, and one that `waits` also that of a single relay. */
  async askAgain(topic: string, since: number, waits: boolean): Promise<void> {
    const watch = this.#watch(topic);
    for (let failures = 0; watch; since = performance.now()) {
      try {
        await watch.refresh(since);
        if (!waits || !watch.awaited) return;
      } catch (error) {
        if (!this.relays.opened || !mayPass(error)) throw error;
        if (!failures++) logWarning(error as Error);
      }
      await this.relays.pause(RETRY_MS);
    }
  }

  /**
   * Learns all that the verdict needs on a message that had arrived by a time. An open reader outlasts an outage, and
   * one that `waits` also that of a single relay.
   */
  async settle(record: MessageRecord, since: number, waits = true): Promise<void> {
    const watch = this.#watch(record.topic.name);
    for (let failures = 0; watch;) {
      const node = watch.policy.lookUp(record.header);
      const lacksNode = typeof node === "string";
      const absent = !lacksNode && waits && watch.awaited;
      const awaited = absent && !watch.policy.counts(record.header) && absent;
      const isDoubtful = !!awaited || (!lacksNode && this.#isDoubtful(watch, record, since));
      if (watch.isFresh() && !isDoubtful && !lacksNode) break;
      if (awaited && watch.beganAt >= since) {
        if (!failures++) logWarning(new Error(`${awaited.gateway.http.url}: ${ABSENT_RELAY}; a refusal waits`));
        await this.relays.pause(RETRY_PERIODS * this.relays.failoverMs);
      }
      const began = performance.now();
      try {
        if (lacksNode) await watch.fetch(node);
        else await watch.refresh(awaited ? began : isDoubtful ? since : -Infinity);
      } catch (error) {
        if (!this.relays.opened || !mayPass(error)) throw error;
        if (!failures++) logWarning(error as Error);
        await this.relays.pause(RETRY_MS);
        continue;
      }
      // A slow relay gets at most half of the stream's time.
      const now = performance.now();
      if (isDoubtful) this.#quietUntil.set(watch, now + Math.max(QUIET_MS, now - began));
    }
    // A refusal would pass a record for good, or make a dead letter of it, only because relays hide the policy.
    if (watch && !watch.policy.newest && !watch.policy.counts(record.header) && mayBeEncrypted(record)) {
      throw new DecryptionError("unknown_key", watch.topic);
    }
  }

  /** Returns the verdict on a message, and remembers its lane. */
  counts({ header, topic }: MessageRecord): boolean {
    const [watch, { namespaceId: lane, senderPubKey }] = [this.#watch(topic.name), header];
    if (!watch || watch.policy.admits(senderPubKey)) return true;
    const isListed = watch.policy.counts(header);
    const isForeign = !isListed && this.#lanes.get(lane) !== false;
    // Any key may write to the topic's own namespace.
    if (lane !== topic.namespace) remember(this.#lanes, lane, isForeign && ([watch, senderPubKey] as const));
    return isListed;
  }

  /** Returns the event for a message that does not count. */
  refusal(record: MessageRecord): Refused | undefined {
    const watch = this.#watch(record.topic.name);
    if (!watch || this.counts(record)) return undefined;
    const { namespaceId: lane, seq, contentId, senderPubKey } = record.header;
    const doubt = watch.absent.length ? `; ${ABSENT_RELAY}` : "";
    const [sender, reason] = [addressOf(senderPubKey), watch.policy.refusal + doubt];
    return { type: "refused", topic: watch.topic, lane, seq, contentId, sender, reason };
  }

  /** Returns whether the missing messages of a lane would be refused anyway. */
  hides(lane: string): boolean {
    const found = this.#lanes.get(lane);
    return !!found && !found[0].policy.admits(found[1]);
  }

  #watch(topic: string): PolicyWatch | undefined {
    const owner = this.#owners.get(topic);
    if (owner && !this.#watches.has(topic)) {
      this.#watches.set(topic, new PolicyWatch(this.connection, this.relays, topic, owner, this.store));
    }
    return this.#watches.get(topic);
  }

  #isDoubtful(watch: PolicyWatch, { header, topic }: MessageRecord, since: number): boolean {
    if (watch.policy.counts(header)) return false;
    const { policyHash, senderPubKey } = header;
    const name = topic.namespace + policyHash + toHex(senderPubKey);
    if (watch.beganAt >= since) {
      remember(this.#asked, name, true);
      return false;
    }
    const isKnown = [watch.policy.newest?.policyHash, openPolicyHash(topic.namespace)].includes(policyHash);
    return !(performance.now() < (this.#quietUntil.get(watch) ?? 0) && (isKnown || this.#asked.has(name)));
  }
}
