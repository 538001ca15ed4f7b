/** Sets of sequences as ascending, disjoint ranges. */

/** Both ends are included. */
export type Range = readonly [first: number, last: number];

export function covers(ranges: readonly Range[], first: number, last = first): boolean {
  return ranges.some(([a, b]) => a <= first && last <= b);
}

export function intersect(ranges: readonly Range[], first: number, last: number): Range[] {
  return ranges.map(([a, b]): Range => [Math.max(a, first), Math.min(b, last)]).filter(([a, b]) => a <= b);
}

export function subtract(ranges: readonly Range[], first: number, last = first): Range[] {
  return [...intersect(ranges, 0, first - 1), ...intersect(ranges, last + 1, Infinity)];
}

export function add(ranges: readonly Range[], first: number, last: number): Range[] {
  const touching = ranges.filter(([a, b]) => a <= last + 1 && first - 1 <= b);
  const joined: Range = [Math.min(first, touching[0]?.[0] ?? first), Math.max(last, touching.at(-1)?.[1] ?? last)];
  return [...intersect(ranges, 0, joined[0] - 1), joined, ...intersect(ranges, joined[1] + 1, Infinity)];
}

export function union(ranges: readonly Range[], others: readonly Range[]): Range[] {
  return others.reduce<Range[]>((found, each) => add(found, ...each), [...ranges]);
}

export function minus(ranges: readonly Range[], others: readonly Range[]): Range[] {
  return others.reduce<Range[]>((rest, each) => subtract(rest, ...each), [...ranges]);
}
