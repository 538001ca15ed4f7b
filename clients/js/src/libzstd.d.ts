/** What `scripts/libzstd.js` makes: libzstd's decoder, with the memory that its addresses refer to. */

export const memory: { readonly buffer: ArrayBuffer };
export function malloc(bytes: number): number;
export function free(address: number): void;
/** Returns the size of the content, or an error code. */
export function ZSTD_decompress(target: number, targetBytes: number, source: number, sourceBytes: number): number;
export function ZSTD_isError(result: number): number;
