/**
 * A record in a pack is a row: its payload, and a cell with its id, key and attributes.
 *
 *     cell: kind ‖ id ‖ 0x00 ‖ key ‖ for each attribute: 0x00 ‖ name ‖ 0x00 ‖ value
 *
 * A cell of format 1 is an envelope from its count on. That count is below every kind, so a row needs no version.
 * A cell says no more than an envelope could. A malformed one says nothing, and its record keeps the payload.
 */

import { concat, strictText } from "../bytes.js";
import type { MessageOptions } from "../message-options.js";
import { ATTRIBUTES_MAX, encodeEnvelope, envelopeBytes, unwrap } from "./envelope.js";

const RECORD = "R";
const DELETION = "D";
/** Makes an envelope of a cell of format 1. */
const BEFORE_ATTRIBUTES = encodeEnvelope({}).subarray(0, -1);
export const NO_CELL = new Uint8Array();

export interface Row {
  readonly payload: Uint8Array;
  readonly cell: Uint8Array;
}

/** Returns the cell of options that keep the rules, as text; empty if they need none. */
export function cellText({ attributes, id, key, deleted }: MessageOptions): string {
  let pairs = "";
  if (attributes) for (const name of Object.keys(attributes)) pairs += `\0${name}\0${attributes[name] ?? ""}`;
  return id || key || pairs ? `${deleted ? DELETION : RECORD}${id ?? ""}\0${key ?? ""}${pairs}` : "";
}

/** Returns what a cell of either format says. */
export function fieldsOf(cell: Uint8Array): MessageOptions {
  if (!cell.length) return {};
  if ((cell[0] ?? 0) <= ATTRIBUTES_MAX) return unwrap(concat(BEFORE_ATTRIBUTES, cell))[1] ?? {};
  try {
    const parts = strictText(cell).split("\0");
    const [first = "", key] = parts;
    if (parts.length % 2 || !(first.startsWith(RECORD) || first.startsWith(DELETION))) return {};
    const fields: MessageOptions = {};
    if (first.length > 1) fields.id = first.slice(1);
    if (key) fields.key = key;
    if (first.startsWith(DELETION)) fields.deleted = true;
    if (parts.length > 2) {
      const pairs: [string, string][] = [];
      for (let at = 2; at < parts.length; at += 2) pairs.push([parts[at] ?? "", parts[at + 1] ?? ""]);
      fields.attributes = Object.fromEntries(pairs);
      if (Object.keys(fields.attributes).length < pairs.length) return {};
    }
    envelopeBytes(fields);
    return fields;
  } catch {
    return {}; // it is not UTF-8, or breaks a rule of envelopes
  }
}

/** Returns a row as format 1 has it; undefined if it has an id, for which that has no room. */
export function oldRow(row: Row): Row | undefined {
  if (!row.cell.length) return row;
  const fields = fieldsOf(row.cell);
  if (fields.id !== undefined) return undefined;
  const cell = envelopeBytes(fields) ? encodeEnvelope(fields).subarray(BEFORE_ATTRIBUTES.length) : NO_CELL;
  return { payload: row.payload, cell };
}
