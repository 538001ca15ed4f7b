/** Ed25519 with the rules of the relays, which are stricter than RFC 8032: see docs/reference/keys.md. */

import { solves, solvesAsync } from "#primitives";

const P = 2n ** 255n - 19n;
const Y_OF_ORDER_8 = 0x7a03ac9277fdc74ec6cc392cfa53202a0f67100d760b3cba4fd84d3d706a17c7n;
/** With either sign of x, these are the eight points of small order. */
const SMALL_ORDER_YS = [0n, 1n, P - 1n, Y_OF_ORDER_8, P - Y_OF_ORDER_8];

/** Returns whether an encoding is canonical and not that of a point of small order. */
function isAllowed(point: Uint8Array): boolean {
  const y = BigInt.asUintN(255, BigInt(`0x${point.toReversed().toHex()}`));
  return y < P && !SMALL_ORDER_YS.includes(y);
}

function hasAllowedPoints(signature: Uint8Array, key: Uint8Array): boolean {
  return signature.length === 64 && key.length === 32 && isAllowed(key) && isAllowed(signature.subarray(0, 32));
}

export function verifyEd25519(signature: Uint8Array, hash: Uint8Array, key: Uint8Array): boolean {
  return hasAllowedPoints(signature, key) && solves(signature, hash, key);
}

/** The same verdict, from a browser's own code if it has some. */
export async function verifyEd25519Async(signature: Uint8Array, hash: Uint8Array, key: Uint8Array): Promise<boolean> {
  return hasAllowedPoints(signature, key) && (await solvesAsync(signature, hash, key));
}
