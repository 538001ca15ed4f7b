/**
 * Zstandard for pages, which expand packs and never compress one.
 *
 * The decoder is libzstd as WebAssembly. Where a Content Security Policy forbids that, one in JavaScript takes its
 * place. It writes into a buffer of the same size, but a crafted frame can keep it busy for long.
 */

import { decompress } from "fzstd";

let decode = (frame: Uint8Array, size: number): Uint8Array => decompress(frame, new Uint8Array(size));
let loading: Promise<void> | undefined;

async function loadLibzstd(): Promise<void> {
  const decoder = new (await import("zstddec")).ZSTDDecoder();
  await decoder.init();
  decode = (frame, size) => decoder.decode(frame, size);
}

/** Resolves once `expand` has the best decoder that this page may run. */
export function loadDecoder(): Promise<void> {
  return (loading ??= loadLibzstd().catch(() => undefined));
}

/** Returns up to `size` bytes of the content of a frame; fewer, or undefined, if it is malformed. */
export function expand(frame: Uint8Array, size: number): Uint8Array | undefined {
  try {
    return decode(frame, size);
  } catch {
    return undefined;
  }
}

export const compress: ((table: Uint8Array) => Uint8Array) | undefined = undefined;
