// Shows a record as the relay has decoded it, in the live view and in a topic's history.

import { counted, make, size, span, visible, whole } from "./dom.js";

const EXCERPT_CHARS = 600, PAYLOAD_CHARS_MAX = 65_536;

/** Returns what finds a typed text, whatever its case; undefined for none. */
export const patternOf = (typed) => (typed ? new RegExp(typed.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "iu") : undefined);

/** Returns the parts of an envelope as they are shown and searched. */
function envelopeTexts(envelope) {
  if (!envelope) return [];
  const { id, key, deleted, delayMs, retry, groups, attributes, moreAttributes } = envelope;
  const delay = delayMs < 1000 ? `${delayMs} ms` : span(delayMs / 1000);
  return [
    id && `id ${id}`,
    key && `key ${key}`,
    deleted && "deletes its key",
    delayMs && `delay ${delay}`,
    retry && (groups.length ? `retried for ${groups.join(", ")}` : "retried"),
    ...attributes.map(([name, value]) => `${name}=${value}`),
    moreAttributes && `and ${whole.format(moreAttributes)} more`,
  ].filter(Boolean);
}

function letterText({ group, attempts, cause, contentId }) {
  return `Dead letter of ${group} after ${counted(attempts, "attempt")}: ${cause}`.slice(0, EXCERPT_CHARS) + ` (id ${contentId.slice(2, 14)})`;
}

/** Binary data may hold an id as text. */
function textOf(hex) {
  const bytes = new Uint8Array(hex.length / 2).map((_, i) => parseInt(hex.slice(2 * i, 2 * i + 2), 16));
  return new TextDecoder().decode(bytes);
}

/** A search finds a part of the payload, or of what is shown beside it. */
export function contains({ text = "", hex = "", envelope, letter }, wanted) {
  return [text, hex, hex && textOf(hex), ...envelopeTexts(envelope), letter ? letterText(letter) : ""].some((each) => wanted.test(each));
}

/** Returns some characters of a payload, around a match if there is one. */
function excerptOf(text, wanted, chars, isCut) {
  const match = wanted?.exec(text);
  const from = match && text.length > chars ? Math.max(0, match.index - Math.floor(chars / 4)) : 0;
  const end = match ? match.index + match[0].length : from, to = Math.max(end, from + chars);
  const before = match ? [visible(text.slice(from, match.index)), make("mark", "", visible(match[0]))] : [];
  return make("p", "text", from ? "…" : "", ...before, visible(text.slice(end, to)), isCut || to < text.length ? "…" : "");
}

/** Returns what says that a record is a dead letter, and its envelope. */
export function labelNodes({ letter, envelope }) {
  // Each part has a box of its own, so that no value can pose as a further attribute.
  const parts = envelopeTexts(envelope).map((each) => make("span", "", visible(each)));
  return [letter && make("p", "label letter", make("span"), visible(letterText(letter))), parts.length && make("p", "envelope mono", ...parts)].filter(Boolean);
}

function absence({ text, bytes, isCut, isErased, isEncrypted }) {
  if (isEncrypted) return `Encrypted, ${size(bytes)}.`;
  if (isCut) return `A pack of ${size(bytes)}; its topic has its records.`;
  if (isErased) return "This record was erased.";
  return text === undefined ? `The payload of ${size(bytes)} has not reached this relay.` : "(empty)";
}

/** Returns the beginning of a payload, with its size if that is not all of it. */
export function previewNodes(record, wanted, chars, remedy = "its topic has") {
  const { text, hex, bytes, isCut } = record, shown = hex ?? text;
  if (!shown) return [make("p", "text none", absence(record))];
  const excerpt = excerptOf(shown, wanted, chars, isCut);
  if (hex) excerpt.classList.add("bytes", "mono");
  const notes = [hex && "Binary data is shown as hex.", (isCut || shown.length > chars) && `Cut from ${size(bytes)}; ${remedy} all of it.`].filter(Boolean);
  return notes.length ? [excerpt, make("p", "text none", notes.join(" "))] : [excerpt];
}

/** Returns a payload; a long one can be unfolded. */
export function payloadNodes(record, wanted) {
  const { text, hex } = record, shown = hex ?? text;
  if (!shown) return [make("p", "text none", absence(record))];
  const nodes = [excerptOf(shown, wanted, EXCERPT_CHARS)];
  nodes[0].classList.add("mono");
  if (shown.length > EXCERPT_CHARS) {
    const label = shown.length > PAYLOAD_CHARS_MAX ? `The first ${whole.format(PAYLOAD_CHARS_MAX)} characters` : "The whole payload";
    nodes.push(make("details", "", make("summary", "", label), make("p", "text mono", visible(shown.slice(0, PAYLOAD_CHARS_MAX)))));
  }
  return hex ? [...nodes, make("p", "text none", "Binary data is shown as hex.")] : nodes;
}
