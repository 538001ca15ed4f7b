// What a blob holds: its envelope, and the records of a pack or an excerpt. docs/reference/wire-formats.md has the formats.

import { make, span, visible } from "./dom.js";

const MARKER = "\xfflux.envelope.1\0";
const PACK_MARKER = "\xfflux.pack.1\0", RECORDS_MAX = 4096;
const EXCERPT_MARKER = "\xfflux.excerpt.1\0", FAN_OUT = 64, SALT_BYTES = 16, HASH_BYTES = 32;
const ENVELOPE_BYTES_MAX = 16_384, ATTRIBUTES_MAX = 64, DELAY_MS_MAX = 315_360_000_000;
/** Where a header has the length of its key, which the key and the length of the signature follow. */
const KEY_AT = 106;
/** Dead letters, requests and replies have their envelope after this line. */
const FIRST_LINE = /^(?:\{"deadLetter": |RE[QP]1 )[^\n]*\n/;

const bytesOf = (raw) => {
  const bytes = new Uint8Array(raw.length);
  for (let i = 0; i < raw.length; i += 1) bytes[i] = raw.charCodeAt(i);
  return bytes;
};

const numberOf = (raw) => bytesOf(raw).reduce((sum, byte) => sum * 256 + byte, 0);

/** Returns the envelope at the start of a binary string, with its `size`; undefined unless it is well-formed. */
function envelopeOf(raw) {
  if (!raw.startsWith(MARKER)) return undefined;
  let size = MARKER.length;
  const take = (count) => {
    if ((size += count) > Math.min(raw.length, ENVELOPE_BYTES_MAX)) throw new RangeError("cut");
    return bytesOf(raw.slice(size - count, size));
  };
  const number = (count) => take(count).reduce((sum, byte) => sum * 256 + byte, 0);
  const text = (count) => STRICT.decode(take(number(count)));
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

const STRICT = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const LOSSY = new TextDecoder();

/** Returns a payload as `text`, in which an id can be found also if it is binary; it then has `hex` too. */
function payloadOf(raw) {
  const bytes = bytesOf(raw);
  try {
    return { text: STRICT.decode(bytes) };
  } catch {
    return { text: LOSSY.decode(bytes), hex: Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("") };
  }
}

/** Returns each record's payload and attributes; undefined unless the pack is well-formed. */
function rowsOfPack(raw) {
  const endsAt = PACK_MARKER.length + 3;
  const number = (at, count) => numberOf(raw.slice(at, at + count));
  const count = number(endsAt - 3, 2), columns = number(endsAt - 1, 1), dataAt = endsAt + 4 * count * columns;
  if (!raw.startsWith(PACK_MARKER) || !count || count > RECORDS_MAX || ![1, 2].includes(columns)) return undefined;
  const ends = [dataAt, ...Array.from({ length: count * columns }, (_, i) => dataAt + number(endsAt + 4 * i, 4))];
  if (ends.at(-1) !== raw.length || ends.some((end, i) => end < ends[i - 1])) return undefined;
  const cell = (i) => (i < count * columns ? raw.slice(ends[i], ends[i + 1]) : "");
  return Array.from({ length: count }, (_, i) => [cell(i), cell(count + i)]);
}

/** The same for an excerpt, with undefined for each record that it leaves out. The page verifies no signature. */
function rowsOfExcerpt(raw, signatureBytes) {
  let at = EXCERPT_MARKER.length;
  const take = (count) => raw.slice(at, (at += count));
  const count = numberOf(take(2)), rows = [];
  if (!raw.startsWith(EXCERPT_MARKER) || count > RECORDS_MAX) return undefined;
  at += signatureBytes;
  while (rows.length < count) {
    const shown = bytesOf(take(8)).reverse(), showsAny = shown.some(Boolean);
    if (!showsAny) at += HASH_BYTES;
    for (let bit = 0; bit < FAN_OUT && rows.length < count; bit += 1) {
      const isShown = (shown[bit >> 3] >> bit % 8) & 1;
      at += isShown ? SALT_BYTES : showsAny ? HASH_BYTES : 0;
      const lengths = isShown ? [take(4), take(4)] : undefined;
      rows.push(lengths?.map((each) => take(numberOf(each))).reverse());
    }
  }
  return at === raw.length ? rows : undefined;
}

/** Returns the length of the signature in a header that is given in hex. */
function signatureBytesOf(header) {
  const number = (at) => parseInt(String(header).slice(2 + 2 * at, 6 + 2 * at), 16);
  return number(KEY_AT + 2 + number(KEY_AT));
}

/** Returns what the first line of a dead letter says; undefined for another line. */
function letterOf(line) {
  try {
    const letter = JSON.parse(payloadOf(line).text);
    return letter.deadLetter === 1 ? letter : undefined;
  } catch {
    return undefined;
  }
}

/**
 * Returns what a stored message's sender has sent, in order: the records of a pack, or one payload. Each may have a dead
 * `letter` and an `envelope`; a record has its `index`, and if it was erased nothing else.
 */
export function recordsOf({ blob, excerpt, header }) {
  const raw = atob(blob ?? "").slice(0, header.blobLen);
  const line = FIRST_LINE.exec(raw)?.[0] ?? "", letter = letterOf(line), envelope = envelopeOf(raw.slice(line.length));
  const payload = raw.slice(line.length + (envelope?.size ?? 0));
  const recordOf = ([data, cell]) => ({ letter, envelope: cell ? envelopeOf(MARKER + "\0".repeat(10) + cell) : undefined, ...payloadOf(data) });
  const failed = letter?.record === "excerpt" && rowsOfExcerpt(payload, signatureBytesOf(letter.header))?.[letter.index];
  if (failed) return [recordOf(failed)];
  const rows = excerpt ? rowsOfExcerpt(atob(excerpt), header.signature.length / 2 - 1) : envelope?.pack && rowsOfPack(payload);
  if (rows) return rows.map((row, index) => (row ? { index, ...recordOf(row) } : { index, isErased: true, text: "" }));
  return [{ letter, envelope, ...payloadOf(letter ? payload : line + payload) }];
}

/** Returns the parts of an envelope as they are shown and searched. */
export function envelopeTexts(envelope) {
  if (!envelope) return [];
  const { id, delayMs, retry, attributes } = envelope;
  // A retry lists its cluster and its originals behind its groups, which is too long to show.
  const shown = ([name, value]) => `${name}=${retry && name === "luxrelay.groups" ? value.replace(/,\w+:.*/s, "") : value}`;
  const delay = delayMs < 1000 ? `${delayMs} ms` : span(delayMs / 1000);
  return [id && `id ${id}`, delayMs && `delay ${delay}`, retry && "retried", ...attributes.map(shown)].filter(Boolean);
}

/** Each part has a box of its own, so that no value can pose as a further attribute. */
export function envelopeNodes(envelope) {
  const parts = envelopeTexts(envelope).map((each) => make("span", "", visible(each)));
  return parts.length ? [make("p", "envelope mono", ...parts)] : [];
}
