/** Ed25519 with the rules of the relays. */

import * as ed25519 from "@noble/ed25519";
import { sha512 } from "@noble/hashes/sha2.js";

ed25519.hashes.sha512 = sha512;

// Not re-exports: a bundler would skip this module, and with it the line above.
export const getPublicKey = (seed: Uint8Array): Uint8Array => ed25519.getPublicKey(seed);
export const sign = (hash: Uint8Array, seed: Uint8Array): Uint8Array => ed25519.sign(hash, seed);

/** Also refuses an R of small order, which RFC 8032 allows. */
export function verifyEd25519(signature: Uint8Array, hash: Uint8Array, key: Uint8Array): boolean {
  const valid = ed25519.verify(signature, hash, key, { zip215: false });
  return valid && !ed25519.Point.fromBytes(signature.subarray(0, 32)).isSmallOrder();
}
