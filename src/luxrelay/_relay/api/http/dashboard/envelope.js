// A message's attributes, id and delay: docs/reference/wire-formats.md, "The message envelope".

import { counted, make, span, visible } from "./dom.js";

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

/** Returns the records of a pack, each with a label that has its index and attributes; undefined unless it is well-formed. */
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
    return { label: `[${i}] ${attributes?.length ? `${JSON.stringify(Object.fromEntries(attributes))} ` : ""}`, ...payloadOf(cell(i)) };
  });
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

/** Returns a stored message's dead `letter`, its `envelope`, and its `records`: those of a pack, or its one payload. */
export function contentOf({ blob, header }) {
  const raw = atob(blob ?? "").slice(0, header.blobLen);
  const line = FIRST_LINE.exec(raw)?.[0] ?? "", letter = letterOf(line), envelope = envelopeOf(raw.slice(line.length));
  const payload = raw.slice(line.length + (envelope?.size ?? 0));
  const records = envelope?.pack && recordsOf(payload);
  if (records) return { letter, envelope: { ...envelope, records: records.length }, records };
  return { letter, envelope, records: [{ label: "", ...payloadOf(letter ? payload : line + payload) }] };
}

/** Returns the parts of an envelope as they are shown and searched. */
export function envelopeTexts(envelope) {
  if (!envelope) return [];
  const { id, delayMs, retry, records, attributes } = envelope;
  // A retry lists its cluster and its originals behind its groups, which is too long to show.
  const shown = ([name, value]) => `${name}=${retry && name === "luxrelay.groups" ? value.replace(/,\w+:.*/s, "") : value}`;
  const delay = delayMs < 1000 ? `${delayMs} ms` : span(delayMs / 1000);
  return [records && `pack of ${counted(records, "record")}`, id && `id ${id}`, delayMs && `delay ${delay}`, retry && "retried", ...attributes.map(shown)].filter(Boolean);
}

/** Each part has a box of its own, so that no value can pose as a further attribute. */
export function envelopeNodes(envelope) {
  const parts = envelopeTexts(envelope).map((each) => make("span", "", visible(each)));
  return parts.length ? [make("p", "envelope mono", ...parts)] : [];
}
