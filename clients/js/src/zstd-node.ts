/** What `zstd.ts` has, with the encoder of Node's zlib. */

import { constants, zstdCompressSync } from "node:zlib";

export { expand } from "./zstd/frame.js";

/** With a window of 1 MiB, the frame of any table is a single segment. */
const PARAMS = { [constants.ZSTD_c_compressionLevel]: 1, [constants.ZSTD_c_windowLog]: 20 };

export function loadDecoder(): Promise<void> {
  return Promise.resolve();
}

export const compress: ((table: Uint8Array) => Uint8Array) | undefined = (table) =>
  zstdCompressSync(table, { params: PARAMS, pledgedSrcSize: table.length, chunkSize: 64 * 1024 });
