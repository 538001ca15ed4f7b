/** A topic's keys and readers, as its owner's policy has them; vectors/encryption/FORMAT.md has the format. */

import { expand } from "@noble/hashes/hkdf.js";
import { sha256 } from "@noble/hashes/sha2.js";

import { gcmDecrypt } from "#primitives";

import { ByteReader } from "../blob/leaves.js";
import { concat, toHex, utf8 } from "../bytes.js";
import { PolicyError } from "../errors.js";
import type { SigningKey } from "../key.js";
import {
  HPKE_BYTES,
  hpkeDecrypt,
  KEY_BYTES,
  KEY_ID_BYTES,
  keyId,
  readerKeyOf,
  type SecretKey,
  secretKeyOf,
  TAG_BYTES,
} from "./keys.js";

const FORMAT = 1;
const TAG = "lux.keyring.v1";
const KEY_FIELD_BYTES = 33;
const ADDRESS_BYTES = 20;

/** What anybody can read of a topic's keys. Ids, key fields and addresses are in hex. */
export interface Keyring {
  /** Senders encrypt for this key, which is the last of `keys`. */
  readonly publicKey: Uint8Array;
  /** The encrypted secrets by key id, the oldest first. */
  readonly keys: ReadonlyMap<string, Uint8Array>;
  /** By each reader's key field, the place of its oldest key, and that key's link of the chain. */
  readonly readers: ReadonlyMap<string, { first: number; link: Uint8Array }>;
  readonly removed: readonly string[];
}

/** The secret keys that one reader has of a topic. */
export interface TopicSecrets {
  readonly topic: Uint8Array;
  readonly byId: ReadonlyMap<string, SecretKey>;
  /** The ids of the keys from before the reader was added. */
  readonly earlier?: readonly string[];
  /** Set for one who is no reader. */
  readonly exclusion?: "removed" | "not_listed";
}

/** Throws `PolicyError` for a malformed keyring. */
export function decodeKeyring(data: Uint8Array): Keyring {
  const source = new ByteReader(data);
  const hex = (count: number): string => toHex(source.take(count));
  const list = <T>(read: () => T): T[] => Array.from({ length: source.u16() }, read);
  try {
    if (source.take(1)[0] !== FORMAT) throw new RangeError();
    const publicKey = source.take(KEY_BYTES);
    const keys = list(() => [hex(KEY_ID_BYTES), source.take(KEY_BYTES + TAG_BYTES)] as const);
    const readers = list(
      () => [hex(KEY_FIELD_BYTES), { first: source.u16(), link: source.take(KEY_BYTES + HPKE_BYTES) }] as const,
    );
    const removed = list(() => hex(ADDRESS_BYTES));
    const keyring = { publicKey, keys: new Map(keys), readers: new Map(readers), removed };
    if (source.left || keyring.keys.size < keys.length || keyring.readers.size < readers.length) throw new RangeError();
    if (keys.at(-1)?.[0] !== toHex(keyId(publicKey))) throw new RangeError();
    if (readers.some(([, { first }]) => first >= keys.length)) throw new RangeError();
    return keyring;
  } catch {
    throw new PolicyError("the keyring in the owner's policy is malformed, or has the format of a later release");
  }
}

/** Returns the secrets of a signing key, which are none unless it is a reader. Throws `PolicyError` if they do not open. */
export async function unlock(keyring: Keyring, topic: Uint8Array, key: SigningKey): Promise<TopicSecrets> {
  const byId = new Map<string, SecretKey>();
  const reader = keyring.readers.get(toHex(key.publicField));
  if (!reader) return { topic, byId, exclusion: keyring.removed.includes(key.address) ? "removed" : "not_listed" };
  let link = await hpkeDecrypt(await readerKeyOf(key), concat(utf8(TAG), topic), reader.link);
  for (const [id, wrapped] of [...keyring.keys].slice(reader.first)) {
    const secret = link && (await gcmDecrypt(derived(link, "wrap"), topic, wrapped));
    const own = secret && (await secretKeyOf(secret));
    if (!link || !own || toHex(keyId(own.publicKey)) !== id) {
      throw new PolicyError("the keyring lists this reader, but its keys do not open; is it another topic's?");
    }
    byId.set(id, own);
    link = derived(link, "next");
  }
  return { topic, byId, earlier: [...keyring.keys.keys()].slice(0, reader.first) };
}

function derived(link: Uint8Array, label: string): Uint8Array {
  return expand(sha256, link, utf8(`${TAG} ${label}`), KEY_BYTES);
}
