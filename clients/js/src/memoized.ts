/** Returns a function of a few bytes that remembers its last results. */
export function memoized<T>(countMax: number, compute: (bytes: Uint8Array) => T): (bytes: Uint8Array) => T {
  const results = new Map<string, T>();
  return (bytes) => {
    const name = String.fromCharCode.apply(null, bytes as unknown as number[]);
    if (results.size === countMax && !results.has(name)) results.clear();
    const result = results.get(name) ?? compute(bytes);
    results.set(name, result);
    return result;
  };
}
