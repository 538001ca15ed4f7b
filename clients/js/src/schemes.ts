/** The five signature schemes of LP-6411 §2.7, for verification. */

import { keccak_256 } from "@noble/hashes/sha3.js";
import { ml_dsa65, ml_dsa87 } from "@noble/post-quantum/ml-dsa.js";
import * as secp256k1 from "@noble/secp256k1";

import { toHex } from "./bytes.js";
import { verifyEd25519, verifyEd25519Async } from "./ed25519.js";

type Verify = (signature: Uint8Array, hash: Uint8Array, key: Uint8Array) => boolean;

interface Scheme {
  /** With the scheme byte. */
  readonly keyBytes: number;
  readonly signatureBytes: number;
  /** The header's bits 2 and 3. */
  readonly flags: number;
  readonly verify: Verify;
}

export const ED25519 = 1;
const SECP256K1 = 2;

const verifySecp256k1: Verify = (signature, hash, key) =>
  secp256k1.verify(signature, hash, key, { prehash: false, lowS: true });

const verifyHybrid: Verify = (signature, hash, key) =>
  verifyEd25519(signature.subarray(0, 64), hash, key.subarray(0, 32)) &&
  ml_dsa65.verify(signature.subarray(64), hash, key.subarray(32));

export const SCHEMES: ReadonlyMap<number | undefined, Scheme> = new Map([
  [ED25519, { keyBytes: 33, signatureBytes: 64, flags: 0, verify: verifyEd25519 }],
  [SECP256K1, { keyBytes: 34, signatureBytes: 64, flags: 0, verify: verifySecp256k1 }],
  [3, { keyBytes: 1953, signatureBytes: 3309, flags: 4, verify: ml_dsa65.verify }],
  [4, { keyBytes: 2593, signatureBytes: 4627, flags: 4, verify: ml_dsa87.verify }],
  [5, { keyBytes: 1985, signatureBytes: 3373, flags: 12, verify: verifyHybrid }],
]);

/** Verifies a signature by a key field: the scheme byte and the public key. */
export function verifySignature(signature: Uint8Array, hash: Uint8Array, keyField: Uint8Array): boolean {
  try {
    return SCHEMES.get(keyField[0])?.verify(signature, hash, keyField.subarray(1)) ?? false;
  } catch {
    return false; // the key or the signature is not a point
  }
}

/** The same verdict, in the way that is fastest for the signatures of messages. */
export async function verifySignatureAsync(
  signature: Uint8Array,
  hash: Uint8Array,
  keyField: Uint8Array,
): Promise<boolean> {
  if (keyField[0] !== ED25519) return verifySignature(signature, hash, keyField);
  return verifyEd25519Async(signature, hash, keyField.subarray(1)).catch(() => false);
}

/** Returns the 20-byte address of a key field in hex. Throws if a secp256k1 key is not a point. */
export function addressOf(keyField: Uint8Array): string {
  let key = keyField.subarray(1);
  if (keyField[0] === SECP256K1) key = secp256k1.Point.fromBytes(key).toBytes(false).subarray(1);
  return toHex(keccak_256(key).subarray(12));
}
