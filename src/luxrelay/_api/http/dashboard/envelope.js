// A message's attributes, id and delay: docs/reference/wire-formats.md, "The message envelope".

import { make, span, visible } from "./dom.js";

const MARKER = "\xfflux.envelope.1\0";
const ENVELOPE_BYTES_MAX = 16_384, ATTRIBUTES_MAX = 64, DELAY_MS_MAX = 315_360_000_000;
/** Dead letters, requests and replies have their envelope after this line. */
const FIRST_LINE = /^(?:\{"deadLetter": |RE[QP]1 )[^\n]*\n/;

const bytesOf = (raw) => {
  const bytes = new Uint8Array(raw.length);
  for (let i = 0; i < raw.length; i += 1) bytes[i] = raw.charCodeAt(i);
  return bytes;
};

/** Returns the envelope at the start of a binary string, with its `size`; undefined unless it is well-formed. */
function envelopeOf(raw) {
  if (!raw.startsWith(MARKER)) return undefined;
  let size = MARKER.length;
  const take = (count) => {
    if ((size += count) > Math.min(raw.length, ENVELOPE_BYTES_MAX)) throw new RangeError("cut");
    return bytesOf(raw.slice(size - count, size));
  };
  const number = (count) => take(count).reduce((sum, byte) => sum * 256 + byte, 0);
  const text = (count) => new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(take(number(count)));
  try {
    const [flags, delayMs, id] = [number(1), number(8), text(1)];
    const attributes = Array.from({ length: number(1) }, () => [text(1), text(2)]);
    const names = new Set(attributes.map(([name]) => name).filter((name) => /^[!-<>-~]+$/.test(name)));
    if (delayMs > DELAY_MS_MAX || names.size !== attributes.length || names.size > ATTRIBUTES_MAX) return undefined;
    return [id, ...attributes.flat()].join().includes("\0") ? undefined : { id, delayMs, retry: flags % 2 === 1, attributes, size };
  } catch {
    return undefined;
  }
}

/** Returns a stored message's envelope, and the rest as text, also if it is binary: an id in it can still be found. */
export function contentOf({ blob, header }) {
  const raw = atob(blob ?? "").slice(0, header.blobLen);
  const from = FIRST_LINE.exec(raw)?.[0].length ?? 0, envelope = envelopeOf(raw.slice(from));
  return { envelope, text: new TextDecoder().decode(bytesOf(envelope ? raw.slice(0, from) + raw.slice(from + envelope.size) : raw)) };
}

/** Returns the parts of an envelope as they are shown and searched. */
export function envelopeTexts(envelope) {
  if (!envelope) return [];
  const { id, delayMs, retry, attributes } = envelope;
  const delay = delayMs < 1000 ? `${delayMs} ms` : span(delayMs / 1000);
  return [id && `id ${id}`, delayMs && `delay ${delay}`, retry && "retried", ...attributes.map((each) => each.join("="))].filter(Boolean);
}

/** Each part has a box of its own, so that no value can pose as a further attribute. */
export function envelopeNodes(envelope) {
  const parts = envelopeTexts(envelope).map((each) => make("span", "", visible(each)));
  return parts.length ? [make("p", "envelope mono", ...parts)] : [];
}
