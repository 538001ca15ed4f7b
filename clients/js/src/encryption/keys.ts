/** The X25519 keys of encrypted topics, and HPKE (RFC 9180); vectors/encryption/FORMAT.md has the formats. */

import * as hpke from "hpke";

import { sha256 } from "#primitives";

import { concat, utf8 } from "../bytes.js";
import type { SigningKey } from "../key.js";

export const KEY_BYTES = 32;
export const KEY_ID_BYTES = 8;
export const TAG_BYTES = 16;
/** What HPKE adds to a text. */
export const HPKE_BYTES = KEY_BYTES + TAG_BYTES;
const BASE_POINT = Uint8Array.of(9, ...new Uint8Array(KEY_BYTES - 1));

const suite = new hpke.CipherSuite(hpke.KEM_DHKEM_X25519_HKDF_SHA256, hpke.KDF_HKDF_SHA256, hpke.AEAD_AES_256_GCM);

/** An X25519 secret, which cannot be exported. */
export interface SecretKey {
  readonly pair: CryptoKeyPair;
  readonly publicKey: Uint8Array;
}

export function randomKey(): Uint8Array {
  return crypto.getRandomValues(new Uint8Array(KEY_BYTES));
}

/** Returns the short name by which a record refers to a public key. */
export function keyId(publicKey: Uint8Array): Uint8Array {
  return sha256(concat(utf8("lux.topickey.v1"), publicKey)).subarray(0, KEY_ID_BYTES);
}

export async function secretKeyOf(secret: Uint8Array): Promise<SecretKey> {
  const privateKey = await suite.DeserializePrivateKey(secret);
  // Not every browser has a call that gives the public key.
  const base = { name: "X25519", public: await suite.DeserializePublicKey(BASE_POINT) };
  const publicKey = new Uint8Array(await crypto.subtle.deriveBits(base, privateKey, 8 * KEY_BYTES));
  return { pair: { privateKey, publicKey: await suite.DeserializePublicKey(publicKey) }, publicKey };
}

/** Returns the X25519 form of an Ed25519 signing key, as libsodium makes it. */
export async function readerKeyOf(key: SigningKey): Promise<SecretKey> {
  const hash = await crypto.subtle.digest("SHA-512", new Uint8Array(key.exportSeed()));
  return secretKeyOf(new Uint8Array(hash, 0, KEY_BYTES));
}

/** Encrypts a text for a public key; undefined if that has small order, and so would hide nothing. */
export async function hpkeEncrypt(
  publicKey: Uint8Array,
  info: Uint8Array,
  text: Uint8Array,
): Promise<Uint8Array | undefined> {
  try {
    const { encapsulatedSecret, ciphertext } = await suite.Seal(await suite.DeserializePublicKey(publicKey), text, {
      info,
    });
    return concat(encapsulatedSecret, ciphertext);
  } catch (error) {
    if (isOfTheData(error)) return undefined;
    throw error;
  }
}

/** Returns the text; undefined unless it was encrypted for this key with this `info`. */
export async function hpkeDecrypt(key: SecretKey, info: Uint8Array, data: Uint8Array): Promise<Uint8Array | undefined> {
  try {
    return await suite.Open(key.pair, data.subarray(0, KEY_BYTES), data.subarray(KEY_BYTES), { info });
  } catch (error) {
    if (isOfTheData(error)) return undefined;
    throw error;
  }
}

/** A browser that lacks an algorithm must not make a good record seem damaged. */
function isOfTheData(error: unknown): boolean {
  const kinds = [hpke.DeserializeError, hpke.EncapError, hpke.DecapError, hpke.OpenError, hpke.ValidationError];
  return kinds.some((kind) => error instanceof kind);
}
