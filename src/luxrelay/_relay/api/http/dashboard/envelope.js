// A message's attributes, id and delay: docs/reference/wire-formats.md, "The message envelope".

import { make, span, visible } from "./dom.js";

const MARKER = "\xfflux.envelope.1\0";
const PACK_MARKER = "\xfflux.pack.1\0", RECORDS_MAX = 4096;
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
    return [id, ...attributes.flat()].join().includes("\0") ? undefined : { id, delayMs, retry: flags % 2 === 1, pack: flags % 4 > 1, attributes, size };
  } catch {
    return undefined;
  }
}

const textOf = (raw) => new TextDecoder().decode(bytesOf(raw));

/** Returns a line for each record of a pack, with its attributes; undefined unless it is well-formed. */
function recordsOf(raw) {
  const endsAt = PACK_MARKER.length + 3;
  const number = (at, count) => bytesOf(raw.slice(at, at + count)).reduce((sum, byte) => sum * 256 + byte, 0);
  const count = number(endsAt - 3, 2), columns = number(endsAt - 1, 1), dataAt = endsAt + 4 * count * columns;
  if (!raw.startsWith(PACK_MARKER) || !count || count > RECORDS_MAX || ![1, 2].includes(columns)) return undefined;
  const ends = [dataAt, ...Array.from({ length: count * columns }, (_, i) => dataAt + number(endsAt + 4 * i, 4))];
  if (ends.at(-1) !== raw.length || ends.some((end, i) => end < ends[i - 1])) return undefined;
  const cell = (i) => (i < count * columns ? raw.slice(ends[i], ends[i + 1]) : "");
  return Array.from({ length: count }, (_, i) => {
    const attributes = cell(count + i) && envelopeOf(MARKER + "\0".repeat(10) + cell(count + i))?.attributes;
    return `[${i}] ${attributes?.length ? `${JSON.stringify(Object.fromEntries(attributes))} ` : ""}${textOf(cell(i))}`;
  });
}

/** Returns a stored message's envelope, and the rest as text, also if it is binary: an id in it can still be found. */
export function contentOf({ blob, header }) {
  const raw = atob(blob ?? "").slice(0, header.blobLen);
  const from = FIRST_LINE.exec(raw)?.[0].length ?? 0, envelope = envelopeOf(raw.slice(from));
  const records = envelope?.pack && recordsOf(raw.slice(from + envelope.size));
  if (records) return { envelope: { ...envelope, records: records.length }, text: textOf(raw.slice(0, from)) + records.join("\n") };
  return { envelope, text: textOf(envelope ? raw.slice(0, from) + raw.slice(from + envelope.size) : raw) };
}

/** Returns the parts of an envelope as they are shown and searched. */
export function envelopeTexts(envelope) {
  if (!envelope) return [];
  const { id, delayMs, retry, records, attributes } = envelope;
  // A retry lists its cluster and its originals behind its groups, which is too long to show.
  const shown = ([name, value]) => `${name}=${retry && name === "luxrelay.groups" ? value.replace(/,\w+:.*/s, "") : value}`;
  const delay = delayMs < 1000 ? `${delayMs} ms` : span(delayMs / 1000);
  return [records && `pack of ${records} ${records > 1 ? "records" : "record"}`, id && `id ${id}`, delayMs && `delay ${delay}`, retry && "retried", ...attributes.map(shown)].filter(Boolean);
}

/** Each part has a box of its own, so that no value can pose as a further attribute. */
export function envelopeNodes(envelope) {
  const parts = envelopeTexts(envelope).map((each) => make("span", "", visible(each)));
  return parts.length ? [make("p", "envelope mono", ...parts)] : [];
}
