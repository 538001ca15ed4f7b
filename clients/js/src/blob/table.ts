/**
 * The rows of a pack, column by column: all payloads, and then all cells unless none has one.
 *
 *     table: (count × columns) × u32 ‖ payloads ‖ cells
 *
 * Format 1 gives the end of each value, and format 2 its length, which compresses better.
 */

import { viewOf } from "../bytes.js";
import { NO_CELL, type Row } from "./cell.js";

export const NUMBER_BYTES = 4;

export type Numbers = "ends" | "lengths";

/** Returns the table of some rows, and its number of columns. */
export function encodeTable(rows: readonly Row[], numbers: Numbers): [Uint8Array, number] {
  const values = rows.map(({ payload }) => payload);
  if (rows.some(({ cell }) => cell.length)) for (const { cell } of rows) values.push(cell);
  const dataAt = NUMBER_BYTES * values.length;
  const table = new Uint8Array(values.reduce((size, value) => size + value.length, dataAt));
  const view = viewOf(table);
  let end = 0;
  values.forEach((value, index) => {
    table.set(value, dataAt + end);
    end += value.length;
    view.setUint32(NUMBER_BYTES * index, numbers === "ends" ? end : value.length);
  });
  return [table, values.length / rows.length];
}

/** Returns the rows of a table; undefined unless its numbers add up to its size. */
export function decodeTable(table: Uint8Array, count: number, columns: number, numbers: Numbers): Row[] | undefined {
  const dataAt = NUMBER_BYTES * count * columns;
  if (dataAt > table.length) return undefined;
  const view = viewOf(table);
  const values: Uint8Array[] = [];
  let start = dataAt;
  for (let at = 0; at < dataAt; at += NUMBER_BYTES) {
    const end = (numbers === "ends" ? dataAt : start) + view.getUint32(at);
    if (end < start) return undefined;
    values.push(table.subarray(start, end));
    start = end;
  }
  if (start !== table.length) return undefined;
  return values.slice(0, count).map((payload, index) => ({ payload, cell: values[count + index] ?? NO_CELL }));
}
