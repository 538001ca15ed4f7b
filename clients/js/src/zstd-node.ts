/** What `zstd.ts` has, from Node's zlib. */

import { constants, zstdCompressSync, zstdDecompressSync } from "node:zlib";

/** With a window of 1 MiB, the frame of any table is a single segment. */
const PARAMS = { [constants.ZSTD_c_compressionLevel]: 1, [constants.ZSTD_c_windowLog]: 20 };

export function loadDecoder(): Promise<void> {
  return Promise.resolve();
}

export function expand(frame: Uint8Array, size: number): Uint8Array | undefined {
  try {
    const chunkSize = size + constants.Z_MIN_CHUNK;
    const { buffer, byteOffset, length } = zstdDecompressSync(frame, { maxOutputLength: size, chunkSize });
    return new Uint8Array(buffer, byteOffset, length); // the `slice` of a Buffer would not copy
  } catch {
    return undefined;
  }
}

export const compress: ((table: Uint8Array) => Uint8Array) | undefined = (table) =>
  zstdCompressSync(table, { params: PARAMS, pledgedSrcSize: table.length, chunkSize: 64 * 1024 });
