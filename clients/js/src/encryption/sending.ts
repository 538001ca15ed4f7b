/**
 * `LaneEncryption`: decides for which key a lane's messages are encrypted, and encrypts them.
 *
 * Only the owner's signed policy names the key. A relay's word can stop a sender, but never makes it send clear text
 * or use another key. Messages wait as clear text, and are encrypted again when the key changes.
 */

import { cellText, NO_CELL, oldRow, type Row } from "../blob/cell.js";
import { wrap } from "../blob/envelope.js";
import { packHead, packOf } from "../blob/pack.js";
import { contentsOf } from "../blob/read.js";
import { equal, fromHex, utf8 } from "../bytes.js";
import type { EncryptedBlob, Entry } from "../entry.js";
import { PolicyError, RefusedError, UnreachableError } from "../errors.js";
import type { TopicPolicy } from "../gateway.js";
import { ABSENT_RELAY } from "../owners/check.js";
import { mayPass, type PolicyWatch } from "../owners/watch.js";
import { sleep } from "../wait.js";
import { loadCiphers } from "./load.js";
import type { RecordEncryptor } from "./record-cipher.js";

/** Where a keyring of any format has the key for senders. */
const PUBLIC_KEY = [1, 33] as const;
const RETRY_MS = 500;
const NO_OWNER =
  "the topic is encrypted, and this sender has not named its owner; " +
  "give the owner's address with new Client(relay, { owners: { [topic]: address } })";

/** By the blob and not by the message, since the one that was stored may be from before a change of the key. */
const dataKeys = new WeakMap<Uint8Array, Uint8Array>();

/** Returns the key that opens an encrypted blob of this process that is no pack. */
export function dataKeyOf(blob: Uint8Array): Uint8Array | undefined {
  return dataKeys.get(blob);
}

function haveOneKey(x: Uint8Array | undefined, y: Uint8Array | undefined): boolean {
  return x && y ? equal(x.subarray(...PUBLIC_KEY), y.subarray(...PUBLIC_KEY)) : x === y;
}

export class LaneEncryption {
  /** Set while the topic is known to be encrypted. */
  #encryptor: RecordEncryptor | undefined;
  #keyring: Uint8Array | undefined;

  constructor(
    /** Undefined unless the application has named the topic's owner. */
    private readonly watch: PolicyWatch | undefined,
    /** The sender's address. */
    private readonly sender: string,
  ) {}

  /** Returns whether the named owner's policy has a keyring; it outlasts an outage. Throws `PolicyError` without a policy. */
  async isEncrypted(signal: AbortSignal): Promise<boolean> {
    const { watch } = this;
    while (watch && !watch.policy.newest) {
      try {
        await this.#verifiedKeyring(watch, -Infinity);
      } catch (error) {
        if (!mayPass(error)) throw error;
        await sleep(RETRY_MS, signal);
      }
    }
    return !!watch?.policy.isEncrypted;
  }

  /**
   * Takes the key for messages that will name a relay's policy. Throws `PolicyError` if nothing may be sent to any
   * relay, and a relay's error if that one has another key than the owner's newest.
   *
   * @param readAgain Asks the relay for its policy.
   */
  async follow(url: string, relays: TopicPolicy, readAgain: () => Promise<TopicPolicy>): Promise<void> {
    const { watch } = this;
    if (!watch) {
      if (relays.keyring) throw new PolicyError(NO_OWNER);
      return;
    }
    // The mode of a topic never changes, so a plain one needs no further rounds.
    if (watch.policy.newest && !watch.policy.isEncrypted && !relays.keyring) return;
    let keyring = await this.#verifiedKeyring(watch, -Infinity);
    // So whoever stores a record has the policy with its key.
    if (!haveOneKey(keyring, relays.keyring)) {
      const theirs = (await readAgain()).keyring;
      if (!haveOneKey(keyring, theirs)) keyring = await this.#verifiedKeyring(watch, performance.now());
      if (!haveOneKey(keyring, theirs)) {
        throw new RefusedError(`${url}: its policy lacks the topic key of the owner's newest version`, 503);
      }
    }
    if (!keyring || keyring === this.#keyring) return;
    const { decodeKeyring, RecordEncryptor } = await loadCiphers();
    const { publicKey } = decodeKeyring(keyring);
    if (!haveOneKey(keyring, this.#keyring)) {
      this.#encryptor = new RecordEncryptor(publicKey, fromHex(watch.policy.namespace), fromHex(this.sender));
    }
    this.#keyring = keyring;
  }

  /** Returns the mode of a topic that is declared encrypted and has no keyring, so that the application must encrypt. */
  applicationsMode(relays: TopicPolicy): string {
    return this.#encryptor ? "" : (this.watch?.policy.newest ?? relays).encryption;
  }

  /** Encrypts the messages that are not encrypted for the present key, so that `toSign` need not wait. */
  async prepare(entries: readonly Entry[]): Promise<void> {
    const encryptor = this.#encryptor;
    // An earlier run has encrypted them, so a relay that hides the policy must not get them as they are.
    if (!encryptor && entries.some(({ clear }) => clear)) throw new PolicyError(NO_OWNER);
    if (!encryptor) return;
    // A message that has a header is sent again as it is.
    if (entries.some(({ header, clear }) => header && !clear)) {
      throw new PolicyError("the topic is encrypted, and an earlier run has signed the message as clear text");
    }
    for (const entry of entries) {
      if (entry.outcome || entry.encrypted?.publicKey === encryptor.publicKey) continue;
      entry.encrypted = await encryptBlob(encryptor, (entry.clear ??= entry.payload));
    }
  }

  /** Returns the blob that a message's next header commits to. */
  toSign(entry: Entry): { payload: Uint8Array; rows?: readonly Row[] | undefined } {
    if (!this.#encryptor) return entry;
    if (entry.encrypted?.publicKey !== this.#encryptor.publicKey) throw new Error("the message is not encrypted yet");
    return entry.encrypted;
  }

  /** Returns the keyring of the owner's newest version, as of a round that began at a time or later. */
  async #verifiedKeyring(watch: PolicyWatch, since: number): Promise<Uint8Array | undefined> {
    const now = performance.now();
    await watch.keepFresh(since);
    // The owner may have published it a moment ago.
    if (!watch.policy.newest) await watch.keepFresh(now);
    const { newest, named } = watch.policy;
    if (newest) return watch.policy.keyring;
    if (watch.absent.length) throw new UnreachableError(`${watch.topic}: ${ABSENT_RELAY}`);
    const what = `no relay shows a policy of the named owner ${named}, so it is not known whether the topic is encrypted`;
    throw new PolicyError(`${what}; check the address. To send without a policy, name no owner for this topic`);
  }
}

async function encryptBlob(encryptor: RecordEncryptor, blob: Uint8Array): Promise<EncryptedBlob> {
  const { publicKey } = encryptor;
  const records = contentsOf(blob);
  const head = records[0]?.index === undefined ? undefined : packHead(blob);
  const encrypted = await encryptor.encrypt(records, !head && !records[0]?.options);
  const [only] = encrypted;
  if (!head && only) {
    const payload = wrap(only.payload, only.options);
    dataKeys.set(payload, only.dataKey);
    return { publicKey, payload };
  }
  const rows = encrypted.map(({ payload, options = {} }): Row => {
    const cell = cellText(options);
    const row = { payload, cell: cell ? utf8(cell) : NO_CELL };
    return head?.format === 1 ? (oldRow(row) ?? row) : row;
  });
  return { publicKey, payload: packOf(rows, head?.format ?? 2, false, head?.delayMs), rows };
}
