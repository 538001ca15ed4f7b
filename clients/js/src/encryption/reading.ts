/**
 * `Decryption`: gives one reader its records in clear text. Every way of reading passes them through here.
 *
 * A failure that another key or another relay could mend is thrown, so that the reader passes nothing. One that anybody
 * who may write could cause is put into the record's `failure`, so that it stops no reader.
 */

import type { Content } from "../blob/read.js";
import { fromHex } from "../bytes.js";
import type { Connection } from "../connection.js";
import { DecryptionError } from "../errors.js";
import type { Refused } from "../events.js";
import { Failover } from "../failover.js";
import type { Header } from "../header.js";
import type { SigningKey } from "../key.js";
import type { Message } from "../message.js";
import { openPolicyHash, type Topic } from "../namespace.js";
import type { OwnerCheck } from "../owners/check.js";
import type { Version } from "../owners/policy.js";
import { addressOf } from "../schemes.js";
import type { TopicSecrets } from "./keyring.js";
import { loadCiphers } from "./load.js";
import { isEncrypted, namedKey } from "./marker.js";
import type { Failure, RecordDecryptor } from "./record-cipher.js";

/** For so long after a version has started, relays admit headers that name the one before. */
const GRACE_MS = 60_000;
const REMEMBERED_MAX = 4096;

interface Signed {
  readonly header: Header;
  readonly topic: Topic;
}

/** A client's signing key as the key of a reader. All its readers share what it has unlocked. */
export class ReaderKey {
  readonly #decryptors = new WeakMap<Uint8Array, RecordDecryptor>();
  /** By topic. With these a removed reader still finishes the records from before its removal. */
  readonly #unlocked = new Map<string, TopicSecrets["byId"]>();

  /** The key is asked for only at an encrypted topic, since that may create one in a store. */
  constructor(private readonly signingKey: () => Promise<SigningKey>) {}

  async decryptorOf(keyring: Uint8Array, { namespace }: Topic): Promise<RecordDecryptor> {
    let decryptor = this.#decryptors.get(keyring);
    if (!decryptor) {
      const { decodeKeyring, unlock, RecordDecryptor } = await loadCiphers();
      const found = await unlock(decodeKeyring(keyring), fromHex(namespace), await this.signingKey());
      const byId = new Map([...(this.#unlocked.get(namespace) ?? []), ...found.byId]);
      decryptor = new RecordDecryptor({ ...found, byId });
      this.#unlocked.set(namespace, byId);
      this.#decryptors.set(keyring, decryptor);
    }
    return decryptor;
  }
}

/** Returns the event for a record that does not open. */
export function refusalOf({ topic, header, sender }: Message, error: DecryptionError): Refused {
  const { namespaceId: lane, seq, contentId } = header;
  return { type: "refused", topic, lane, seq, contentId, sender, reason: error.message, error };
}

export class Decryption {
  /** The topics and policy hashes for which the relays have been asked, and need not be again. */
  readonly #asked = new Set<string>();

  constructor(
    private readonly connection: Connection,
    private readonly relays: Failover,
    private readonly owners: OwnerCheck | undefined,
    private readonly key: ReaderKey,
  ) {}

  /** Returns whether `open` may change the records of a message. Other topics pay only for this test. */
  concerns({ topic }: Signed, records: readonly Content[]): boolean {
    const policy = this.owners?.policyOf(topic.name);
    return policy?.newest ? policy.isEncrypted : records.some(({ payload }) => isEncrypted(payload));
  }

  /** Returns some records of a verified message in clear text, or with a `failure`. Throws `DecryptionError`. */
  async open(signed: Signed, records: Content[]): Promise<Content[]> {
    if (!records.length || !this.concerns(signed, records)) return records;
    const { header, topic } = signed;
    const arrivedAt = performance.now();
    const newest = (): Version | undefined => this.owners?.policyOf(topic.name)?.newest;
    if (!newest()) {
      if (await this.#isPlainTopic(signed)) return records;
      await this.owners?.askAgain(topic.name, arrivedAt, false);
      const hasOwner = !!this.owners?.policyOf(topic.name);
      if (!newest()) throw new DecryptionError(hasOwner ? "unknown_key" : "no_owner", topic.name);
    }
    for (let hasAsked = false; ; hasAsked = true) {
      const { owners } = this;
      const { newest: version, keyring, keyIds } = owners?.policyOf(topic.name) ?? {};
      if (!owners || !version || !keyring) return records;
      const decryptor = await this.key.decryptorOf(keyring, topic);
      const results = await decryptor.decrypt(fromHex(addressOf(header.senderPubKey)), records);
      const reasons = records.map(({ payload }, index) => {
        const result = results[index];
        if (typeof result !== "string") return undefined;
        return verdict(result, header, version, !!keyIds?.has(namedKey(payload)));
      });
      const stop = reasons.find((each) => each && each !== "damaged" && each !== "earlier");
      const mayBeNewer = results.includes("unknown_key") && header.policyHash !== version.policyHash;
      const isPast = header.timestamp < version.startMs;
      if (!hasAsked && (stop ?? (mayBeNewer && !(isPast && this.#asked.has(nameOf(signed)))))) {
        // A record is called damaged for good, so that verdict waits for a relay that may have its version.
        await owners.askAgain(topic.name, arrivedAt, !stop && this.relays.opened);
        if (isPast) this.#remember(signed);
        continue;
      }
      if (stop) throw new DecryptionError(stop, topic.name);
      return records.map((record, index) => {
        const reason = reasons[index];
        return reason ? { ...record, failure: new DecryptionError(reason) } : (results[index] as Content);
      });
    }
  }

  /** Without a policy of the owner, a relay is asked whether a payload only happens to begin like an encrypted one. */
  async #isPlainTopic(signed: Signed): Promise<boolean> {
    const { header, topic } = signed;
    const defaultHash = openPolicyHash(topic.namespace);
    if (header.policyHash === defaultHash || this.#asked.has(nameOf(signed))) return true;
    const relays = new Failover(this.connection, topic.name, this.relays.signal);
    relays.opened = this.relays.opened;
    const policy = await relays.retrying(() => relays.current.policy());
    // The header names a policy, so a relay that shows none has lost it or hides it.
    const isPlain = !policy.keyring && policy.hash !== defaultHash;
    if (isPlain) this.#remember(signed);
    return isPlain;
  }

  #remember(signed: Signed): void {
    if (this.#asked.size >= REMEMBERED_MAX) this.#asked.clear();
    this.#asked.add(nameOf(signed));
  }
}

function nameOf({ header, topic }: Signed): string {
  return topic.namespace + header.policyHash;
}

/**
 * Returns the reason to give. A header that names the newest version must have its key, or the sender is at fault. An
 * unknown key that `isOwners` is of a version that has lost, and the owner's next change gives it to the readers.
 */
function verdict(failure: Failure, { policyHash, timestamp }: Header, newest: Version, isOwners: boolean): Failure {
  if (failure !== "earlier" && failure !== "unknown_key") return failure;
  if (policyHash === newest.policyHash) return "damaged";
  return failure === "earlier" || isOwners || timestamp >= newest.startMs + GRACE_MS ? failure : "damaged";
}
