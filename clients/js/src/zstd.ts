/** Zstandard for pages, which never compress a pack, and load the decoder only when they meet one. */

let decoder: typeof import("./zstd/frame.js") | undefined;

/** Resolves once `expand` may be called. */
export async function loadDecoder(): Promise<void> {
  decoder ??= await import("./zstd/frame.js");
}

/** Returns the content of exactly one well-formed frame of this size, or else undefined. */
export function expand(frame: Uint8Array, size: number): Uint8Array | undefined {
  // Undefined would turn a pack into a plain payload.
  if (!decoder) throw new Error("the decoder is not loaded");
  return decoder.expand(frame, size);
}

export const compress: ((table: Uint8Array) => Uint8Array) | undefined = undefined;
