/** The primitives of `primitives.ts` from Node's OpenSSL. */

import {
  createCipheriv,
  createDecipheriv,
  createPrivateKey,
  createPublicKey,
  getHashes,
  hash,
  sign,
  verify,
} from "node:crypto";

import { sha3_256 as portableSha3, shake128 as portableShake } from "@noble/hashes/sha3.js";

import { memoized } from "./memoized.js";
import type { Signer } from "./primitives.js";

const KEYS_MAX = 1024;
/** What PKCS #8 puts before an Ed25519 seed (RFC 8410). */
const SEED_PREFIX = Buffer.from("302e020100300506032b657004220420", "hex");
/** Electron has none. */
const HAS_SHA3 = getHashes().includes("sha3-256");

/** By way of a string, because a digest in a buffer of its own costs as much again as a short input. */
const digest = (name: string, bytes: Uint8Array): Uint8Array => Buffer.from(hash(name, bytes, "binary"), "binary");

export function sha256(bytes: Uint8Array): Uint8Array {
  return digest("sha256", bytes);
}

export function sha256Into(bytes: Uint8Array, target: Uint8Array, at: number): void {
  const text = hash("sha256", bytes, "binary");
  for (let index = 0; index < text.length; index++) target[at + index] = text.charCodeAt(index);
}

export function sha3_256(bytes: Uint8Array): Uint8Array {
  return HAS_SHA3 ? digest("sha3-256", bytes) : portableSha3(bytes);
}

export function shake128(seed: Uint8Array, dkLen: number): Uint8Array {
  if (!HAS_SHA3) return portableShake(seed, { dkLen });
  return Buffer.from(hash("shake128", seed, { outputLength: dkLen, outputEncoding: "binary" }), "binary");
}

export function signerOf(seed: Uint8Array): Signer {
  const key = createPrivateKey({ key: Buffer.concat([SEED_PREFIX, seed]), format: "der", type: "pkcs8" });
  const publicKey = createPublicKey(key).export({ format: "der", type: "spki" }).subarray(-32);
  return { publicKey, sign: (hash) => new Uint8Array(sign(null, hash, key)) };
}

const importedKey = memoized(KEYS_MAX, (key) =>
  createPublicKey({ key: { kty: "OKP", crv: "Ed25519", x: Buffer.from(key).toString("base64url") }, format: "jwk" }),
);

export function solves(signature: Uint8Array, hash: Uint8Array, key: Uint8Array): boolean {
  return verify(null, hash, importedKey(key), signature);
}

/** Node's thread pool would take more CPU time in all. */
export function solvesAsync(signature: Uint8Array, hash: Uint8Array, key: Uint8Array): Promise<boolean> {
  return Promise.resolve(solves(signature, hash, key));
}

const NONCE = new Uint8Array(12);
const TAG_BYTES = 16;

/** Node's WebCrypto would import each key, and pass each record to its thread pool. */
export function gcmEncrypt(key: Uint8Array, associated: Uint8Array, text: Uint8Array): Promise<Uint8Array> {
  const cipher = createCipheriv("aes-256-gcm", key, NONCE).setAAD(associated);
  return Promise.resolve(Buffer.concat([cipher.update(text), cipher.final(), cipher.getAuthTag()]));
}

export function gcmDecrypt(key: Uint8Array, associated: Uint8Array, data: Uint8Array): Promise<Uint8Array | undefined> {
  const decipher = createDecipheriv("aes-256-gcm", key, NONCE, { authTagLength: TAG_BYTES }).setAAD(associated);
  try {
    const text = decipher.setAuthTag(data.subarray(-TAG_BYTES)).update(data.subarray(0, -TAG_BYTES));
    decipher.final();
    return Promise.resolve(text);
  } catch {
    return Promise.resolve(undefined);
  }
}
