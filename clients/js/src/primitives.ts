/**
 * The primitives that each message needs, for pages: JavaScript, and WebCrypto where it has Ed25519.
 *
 * The checks here apply only the equation without the cofactor; `ed25519.ts` adds the relays' other rules.
 */

import { getPublicKey, hashes, Point, sign } from "@noble/ed25519";
import { sha256, sha512 } from "@noble/hashes/sha2.js";
import { shake128 as shake } from "@noble/hashes/sha3.js";
import { concatBytes } from "@noble/hashes/utils.js";

import { memoized } from "./memoized.js";

export { sha256 };
export { sha3_256 } from "@noble/hashes/sha3.js";

const KEYS_MAX = 1024;

hashes.sha512 = sha512;

/** Writes the hash of some bytes to a place in `target`. */
export function sha256Into(bytes: Uint8Array, target: Uint8Array, at: number): void {
  target.set(sha256(bytes), at);
}

export function shake128(seed: Uint8Array, dkLen: number): Uint8Array {
  return shake(seed, { dkLen });
}

export interface Signer {
  readonly publicKey: Uint8Array;
  sign(hash: Uint8Array): Uint8Array;
}

export function signerOf(seed: Uint8Array): Signer {
  return { publicKey: getPublicKey(seed), sign: (hash) => sign(hash, seed) };
}

const littleEndian = (bytes: Uint8Array): bigint => BigInt(`0x${bytes.toReversed().toHex()}`);

/** Not the library's `verify`, which multiplies by the cofactor and so accepts more than relays do. */
export function solves(signature: Uint8Array, hash: Uint8Array, key: Uint8Array): boolean {
  const { n: order } = Point.CURVE();
  const r = signature.subarray(0, 32);
  const s = littleEndian(signature.subarray(32));
  const k = littleEndian(sha512(concatBytes(r, key, hash))) % order;
  try {
    const sum = Point.fromBytes(r).add(Point.fromBytes(key).multiplyUnsafe(k));
    return s < order && sum.equals(Point.BASE.multiplyUnsafe(s));
  } catch {
    return false; // R or the key is not a point
  }
}

type Bytes = Uint8Array<ArrayBuffer>;

const importedKey = memoized(KEYS_MAX, (key) =>
  crypto.subtle.importKey("raw", key as Bytes, "Ed25519", false, ["verify"]),
);

/** As `solves`, but faster. A page without https has no WebCrypto, and some browsers have no Ed25519 in it. */
export async function solvesAsync(signature: Uint8Array, hash: Uint8Array, key: Uint8Array): Promise<boolean> {
  try {
    return await crypto.subtle.verify("Ed25519", await importedKey(key), signature as Bytes, hash as Bytes);
  } catch {
    return solves(signature, hash, key);
  }
}

const gcm = (additionalData: Uint8Array): AesGcmParams => ({
  name: "AES-GCM",
  iv: new Uint8Array(12),
  additionalData: additionalData as Bytes,
});

/** AES-256-GCM with a nonce of zeros, so a key must encrypt only once. The tag follows the ciphertext. */
export async function gcmEncrypt(key: Uint8Array, associated: Uint8Array, text: Uint8Array): Promise<Uint8Array> {
  const imported = await crypto.subtle.importKey("raw", key as Bytes, "AES-GCM", false, ["encrypt"]);
  return new Uint8Array(await crypto.subtle.encrypt(gcm(associated), imported, text as Bytes));
}

/** Returns undefined unless the tag is right. */
export async function gcmDecrypt(
  key: Uint8Array,
  associated: Uint8Array,
  data: Uint8Array,
): Promise<Uint8Array | undefined> {
  const imported = await crypto.subtle.importKey("raw", key as Bytes, "AES-GCM", false, ["decrypt"]);
  const text = await crypto.subtle.decrypt(gcm(associated), imported, data as Bytes).catch(() => undefined);
  return text && new Uint8Array(text);
}
