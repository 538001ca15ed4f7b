/**
 * Zstandard for pages, which expand packs and never compress one.
 *
 * The decoder is libzstd, translated into JavaScript. So no Content Security Policy forbids it, and unlike the
 * decoders that are written in JavaScript it stops at the size that a pack states.
 */

let libzstd: typeof import("#libzstd") | undefined;

/** Resolves once `expand` may be called. */
export async function loadDecoder(): Promise<void> {
  libzstd ??= await import("#libzstd");
}

/** Returns up to `size` bytes of the content of a frame; undefined if it is malformed or has more. */
export function expand(frame: Uint8Array, size: number): Uint8Array | undefined {
  // Undefined would turn a pack into a plain payload.
  if (!libzstd) throw new Error("the decoder is not loaded");
  const source = libzstd.malloc(frame.length + size);
  const target = source + frame.length;
  try {
    new Uint8Array(libzstd.memory.buffer).set(frame, source);
    const result = libzstd.ZSTD_decompress(target, size, source, frame.length);
    return libzstd.ZSTD_isError(result) ? undefined : new Uint8Array(libzstd.memory.buffer, target, result).slice();
  } finally {
    libzstd.free(source);
  }
}

export const compress: ((table: Uint8Array) => Uint8Array) | undefined = undefined;
