/** Whose messages count for a reader that knows only a topic's owner; vectors/owners has the rule. There is no I/O here. */

import { sha3_256 } from "#primitives";

import { toHex } from "../bytes.js";
import { keyIdsIn } from "../encryption/marker.js";
import { PolicyError } from "../errors.js";
import type { Header } from "../header.js";
import { addressOf, SCHEMES, verifySignature } from "../schemes.js";
import { keyringIn } from "./custom-data.js";
import { NodeCache } from "./lists.js";

const [WALLET, RAW_KEY] = ["01", "80"];
const [OPEN, ALLOWLIST, TOKEN_GATED] = [0, 1, 2];
/** The `pqMode` that allows each signature scheme. */
const PQ_MODES = [-1, 0, 0, 2, 2, 1];
const ENCRYPTION_MODES = ["", "e2ee_dm", "e2ee_mls", "tfhe"];
const PARTS_MAX = 256;
const DOCUMENT_BYTES_MAX = 73_728;

interface Signed {
  readonly bytes: Uint8Array;
  readonly network: string;
  readonly namespace: string;
  readonly signer: Uint8Array;
  readonly signature: Uint8Array;
  readonly digest: Uint8Array;
}

/** Identities are their type and value in hex. */
export interface Version extends Signed {
  readonly number: number;
  readonly policyHash: string;
  readonly owner: string;
  readonly mode: number;
  readonly writers: ReadonlySet<string>;
  readonly pqMode: number;
  readonly handsOver: boolean;
  /** When it begins to count, in Unix milliseconds. */
  readonly startMs: number;
  /** The mode, if it declares the topic encrypted; otherwise empty. */
  readonly encryption: string;
  /** Set if it makes its topic an encrypted one. */
  readonly keyring: Uint8Array | undefined;
  /** Of two versions, the one with the lower text counts. */
  readonly rank: string;
}

interface ClosurePart extends Signed {
  readonly ids: ReadonlySet<string>;
}

interface Retirement extends Signed {
  readonly address: string;
  /** In hex, as an entry of a list begins. */
  readonly lastSeq: string;
  readonly root: string;
}

type Closing = ClosurePart | Retirement;

function identitiesOf(key: Uint8Array): string[] {
  return [RAW_KEY + toHex(key), WALLET + addressOf(key)];
}

/** Returns undefined for other bytes. Fields that decide nothing here are left to the owner's signature. */
export function decodeDocument(bytes: Uint8Array): Version | Closing | undefined {
  let offset = 0;
  const take = (count: number): Uint8Array => {
    if ((offset += count) > bytes.length) throw new RangeError();
    return bytes.subarray(offset - count, offset);
  };
  const number = (count: number): number => take(count).reduce((sum, byte) => 256 * sum + byte, 0);
  const text = (count: number): string => String.fromCharCode(...take(count));
  const identity = (): string => toHex(take(1)) + toHex(take(number(2)));
  const setOf = (count: number, each: () => string): Set<string> => new Set(Array.from({ length: count }, each));
  try {
    let tag = text(13);
    if (tag === "lux.closure.v") tag += text(1);
    if (!["lux.policy.v1", "lux.retire.v1", "lux.closure.v1"].includes(tag)) return undefined;
    const scope = { bytes, network: text(number(1)), namespace: toHex(take(20)) };
    const signed = (): Signed => {
      const signer = take(number(2));
      const [digest, signature] = [sha3_256(bytes.subarray(0, offset)), take(number(2))];
      if (offset < bytes.length || offset > DOCUMENT_BYTES_MAX) throw new RangeError();
      if (SCHEMES.get(signer[0])?.keyBytes !== signer.length) throw new RangeError();
      identitiesOf(signer); // throws for a key that has no address
      return { ...scope, signer, signature, digest };
    };
    if (tag === "lux.retire.v1") {
      take(32);
      const [address, lastSeq, root] = [toHex(take(20)), toHex(take(8)), toHex(take(40).subarray(8))];
      return { address, lastSeq, root, ...signed() };
    }
    if (tag === "lux.closure.v1") {
      take(76);
      take(28 * number(2));
      return { ids: setOf(number(2), () => toHex(take(32))), ...signed() };
    }
    const end = number(4) + offset;
    const policyHash = toHex(sha3_256(bytes.subarray(offset, end)));
    const [version, owner, mode, writersEnd] = [number(2), identity(), number(1), number(4) + offset];
    const writers = mode === ALLOWLIST ? setOf(number(2), identity) : new Set([owner]);
    offset = writersEnd + 16;
    const encryption = ENCRYPTION_MODES[number(1)] ?? "unknown";
    take(2);
    const pqMode = number(1);
    const keyring = encryption === "e2ee_dm" ? keyringIn(take(number(2))) : undefined;
    offset = end + 8;
    const [start, rest] = [toHex(take(8)), signed()];
    const handsOver = !identitiesOf(rest.signer).includes(owner);
    const rank = `${0x1ffff + 100_000 - version}${+!handsOver}${start}${toHex(rest.digest)}`;
    const startMs = parseInt(start, 16);
    return {
      ...rest,
      number: version,
      policyHash,
      owner,
      mode,
      writers,
      pqMode,
      handsOver,
      startMs,
      encryption,
      keyring,
      rank,
    };
  } catch {
    return undefined;
  }
}

export class OwnerPolicy {
  /** Why the newest version cannot be judged without a provider; empty if it can. */
  readonly obstacle: string;
  /** The last verdict on a key, since messages come in runs and an address costs a hash. */
  #last: readonly [string, boolean] | undefined;

  constructor(
    readonly namespace: string,
    /** The address that the reader was given. */
    readonly named: string,
    readonly newest?: Version,
    readonly closures: readonly Closing[] = [],
    readonly nodes = new NodeCache(),
    /** The ids of the topic keys in all of the owner's versions, also lost ones; undefined if none has a keyring. */
    readonly keyIds?: ReadonlySet<string>,
  ) {
    const identities = newest ? [newest.owner, ...newest.writers] : [];
    const hasName = identities.some((each) => !each.startsWith(WALLET) && !each.startsWith(RAW_KEY));
    const what = newest?.mode === TOKEN_GATED ? "a token gate" : hasName && "a name in place of a key or an address";
    this.obstacle = newest && what ? `version ${newest.number} of the policy has ${what}` : "";
  }

  /** Whether any version has had a keyring. */
  get isEncrypted(): boolean {
    return !!this.keyIds;
  }

  /** That of the newest version. Throws `PolicyError` if that has dropped it, which honest relays refuse. */
  get keyring(): Uint8Array | undefined {
    const { newest } = this;
    if (!newest || newest.keyring || !this.isEncrypted) return newest?.keyring;
    const advice = "leave that relay out, or have the owner sign a later version with the keys";
    throw new PolicyError(
      `the topic is encrypted, but a relay shows a version ${newest.number} without keys; ${advice}`,
    );
  }

  /** Returns it with the documents that count; itself if none is news. */
  merged(documents: readonly Uint8Array[], network: string): OwnerPolicy {
    const inScope = this.#inScope(documents, network);
    // The first hand-over, or else the highest version.
    const order = (each: Version): string => `${100_000 + (each.handsOver ? each.number : 65_536)}${each.rank}`;
    const versions = inScope.filter((each) => "rank" in each).sort((x, y) => (order(x) < order(y) ? -1 : 1));
    let found = this as OwnerPolicy;
    for (let next; (next = versions.find((each) => found.#precedes(each) && found.#isSigned(each)));) {
      found = found.withNewest(next);
    }
    for (const each of versions) {
      if (each.keyring && (this.#isSigned(each) || found.#isSigned(each))) found = found.#withKeysOf(each);
    }
    for (const part of inScope.filter((each): each is Closing => !("rank" in each))) {
      const { newest, closures, keyIds } = found;
      const isNew = closures.length < PARTS_MAX && !closures.some(({ digest }) => toHex(digest) === toHex(part.digest));
      if (isNew && found.#isSigned(part))
        found = new OwnerPolicy(this.namespace, this.named, newest, [...closures, part], this.nodes, keyIds);
    }
    return found;
  }

  /** Returns who has signed the first version of the topic, if the named owner has no version. */
  otherOwner(documents: readonly Uint8Array[], network: string): string | undefined {
    const first = this.#inScope(this.newest ? [] : documents, network).find((each) => "rank" in each);
    return first && verifySignature(first.signature, first.digest, first.signer) ? addressOf(first.signer) : undefined;
  }

  /** Returns it with a version that was verified before, unless it has a later one. */
  withNewest(version: Version): OwnerPolicy {
    if (this.newest && this.newest.rank <= version.rank) return this;
    const kept = this.closures.filter(({ signer }) => identitiesOf(signer).includes(version.owner));
    return new OwnerPolicy(this.namespace, this.named, version, kept, this.nodes, this.keyIds).#withKeysOf(version);
  }

  /** Returns whether all messages of a key count. */
  admits(key: Uint8Array): boolean {
    const [{ newest }, name] = [this, toHex(key)];
    if (newest && (this.obstacle || PQ_MODES[key[0] ?? 0] !== newest.pqMode)) return false;
    if (newest?.mode === OPEN) return true;
    const isWriter = (each: string): boolean => newest?.writers.has(each) ?? each === WALLET + this.named;
    if (this.#last?.[0] !== name) this.#last = [name, isWriter(RAW_KEY + name) || identitiesOf(key).some(isWriter)];
    return this.#last[1];
  }

  /** Returns whether a message with a valid signature counts. */
  counts(header: Header): boolean {
    return this.lookUp(header) === true;
  }

  /** Returns the same, or the hash of a node that has to be in `nodes` first. */
  lookUp({ senderPubKey, seq, contentId }: Header): boolean | string {
    if (this.admits(senderPubKey)) return true;
    const place = seq.toString(16).padStart(16, "0");
    const address = this.closures.length ? addressOf(senderPubKey) : "";
    const answers = this.closures.map((each) =>
      "ids" in each
        ? each.ids.has(contentId)
        : each.address === address && place <= each.lastSeq && this.nodes.find(each.root, place + contentId),
    );
    return answers.includes(true) || (answers.find(Boolean) ?? false);
  }

  /** The reason to give for a message that does not count. */
  get refusal(): string {
    return this.newest
      ? `version ${this.newest.number} of the owner's policy does not admit its sender`
      : "its sender is not the owner, and no relay has a policy of the owner";
  }

  #withKeysOf({ keyring }: Version): OwnerPolicy {
    const keyIds = keyring && new Set([...(this.keyIds ?? []), ...keyIdsIn(keyring)]);
    if (!keyIds || keyIds.size === this.keyIds?.size) return this;
    return new OwnerPolicy(this.namespace, this.named, this.newest, this.closures, this.nodes, keyIds);
  }

  #inScope(documents: readonly Uint8Array[], network: string): (Version | Closing)[] {
    return documents.flatMap((bytes) => {
      const found = decodeDocument(bytes);
      return found?.network === network && found.namespace === this.namespace ? [found] : [];
    });
  }

  #precedes({ number, rank }: Version): boolean {
    const { newest } = this;
    return !newest || newest.number < number || (!newest.handsOver && rank < newest.rank);
  }

  #isSigned({ signer, signature, digest }: Signed): boolean {
    const owner = this.newest?.owner ?? WALLET + this.named;
    return identitiesOf(signer).includes(owner) && verifySignature(signature, digest, signer);
  }
}
