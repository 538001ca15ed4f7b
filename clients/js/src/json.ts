/** Checked access to parsed JSON. A value of the wrong form throws a TypeError. */

export type JsonObject = Readonly<Record<string, unknown>>;

function expected(what: string): never {
  throw new TypeError(`expected ${what}`);
}

export function object(value: unknown): JsonObject {
  const valid = typeof value === "object" && value !== null && !Array.isArray(value);
  return valid ? (value as JsonObject) : expected("an object");
}

export function array(value: unknown): readonly unknown[] {
  return Array.isArray(value) ? value : expected("an array");
}

export function string(value: unknown): string {
  return typeof value === "string" ? value : expected("a string");
}

/** Saturates at 2^53 - 1, so that a rounded u64 is never sent back as a larger one. */
export function integer(value: unknown): number {
  const valid = typeof value === "number" && Number.isInteger(value) && value >= 0;
  return valid ? Math.min(value, Number.MAX_SAFE_INTEGER) : expected("a whole number");
}

/** Returns lower-case hex digits without `0x`. */
export function hex(value: unknown, bytes: number): string {
  const digits = string(value).toLowerCase().replace(/^0x/, "");
  const valid = digits.length === 2 * bytes && /^[0-9a-f]*$/.test(digits);
  return valid ? digits : expected(`${bytes} bytes in hex`);
}

/** Returns the body of a response as a JSON object; an empty one if it is something else. */
export function jsonOf({ body }: { body: Uint8Array }): JsonObject {
  try {
    return object(JSON.parse(new TextDecoder().decode(body)));
  } catch {
    return {};
  }
}

export function rangesOf(value: unknown): [first: number, last: number][] {
  return array(value)
    .map(array)
    .map(([first, last]) => [integer(first), integer(last)]);
}
