/** The checksum that a frame may have. Our senders write none, so it need not be fast. */

import { viewOf } from "../bytes.js";

const P1 = 0x9e3779b185ebca87n;
const P2 = 0xc2b2ae3d27d4eb4fn;
const P3 = 0x165667b19e3779f9n;
const P4 = 0x85ebca77c2b2ae63n;
const P5 = 0x27d4eb2f165667c5n;

const u64 = (number: bigint): bigint => BigInt.asUintN(64, number);
const rotate = (number: bigint, bits: bigint): bigint => u64(number << bits) | (u64(number) >> (64n - bits));
const round = (sum: bigint, word: bigint): bigint => u64(rotate(sum + word * P2, 31n) * P1);

/** Returns the low 32 bits of XXH64 with the seed 0. */
export function checksum(data: Uint8Array): number {
  const view = viewOf(data);
  let at = 0;
  const word = (): bigint => view.getBigUint64((at += 8) - 8, true);
  let hash = P5;
  if (data.length >= 32) {
    let sums = [P1 + P2, P2, 0n, -P1];
    while (at + 32 <= data.length) sums = sums.map((sum) => round(sum, word()));
    hash = [1n, 7n, 12n, 18n].reduce((total, bits, index) => total + rotate(sums[index]!, bits), 0n);
    for (const sum of sums) hash = (hash ^ round(0n, sum)) * P1 + P4;
  }
  hash += BigInt(data.length);
  while (at + 8 <= data.length) hash = rotate(hash ^ round(0n, word()), 27n) * P1 + P4;
  if (at + 4 <= data.length) hash = rotate(hash ^ (BigInt(view.getUint32((at += 4) - 4, true)) * P1), 23n) * P2 + P3;
  for (const byte of data.subarray(at)) hash = rotate(hash ^ (BigInt(byte) * P5), 11n) * P1;
  hash = u64(hash);
  hash = u64((hash ^ (hash >> 33n)) * P2);
  hash = u64((hash ^ (hash >> 29n)) * P3);
  return Number(BigInt.asUintN(32, hash ^ (hash >> 32n)));
}
