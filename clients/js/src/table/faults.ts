/** What a reader of a table says when it lacks a value. */

import { KeyOverwrittenError, RefusedError, type RelayError } from "../errors.js";
import { mayPass } from "../owners/watch.js";
import type { TableMerge, Version } from "./merge.js";

/** Returns the one to throw when all relays have failed; a refusal says more than an outage. */
export function tellingFault(faults: readonly RelayError[]): RelayError {
  const rank = (fault: RelayError): number => {
    if (!(fault instanceof RefusedError)) return 0;
    if (fault.problem["code"] === "gateway.no_table") return 3;
    return mayPass(fault) ? 2 : 1;
  };
  return faults.reduce((best, fault) => (rank(fault) > rank(best) ? fault : best));
}

/**
 * Returns why a table may lack records; empty if there is no such reason. `said` is what each relay that has answered
 * says of itself, and `absent` why the others have not. A reader that trusts no relay `needsAll`, since an absent one
 * may be the only honest one.
 */
export function doubtOf(said: readonly string[], absent: readonly string[], needsAll: boolean): string {
  if (said[0] && said.every(Boolean)) return `the best relay says: ${said[0]}`;
  return absent[0] && (needsAll || !said.length) ? `a relay has not sent its table: ${absent[0]}` : "";
}

/** Returns why the value of some key is not certain; empty if there is no such key. */
export function doubtOfKeys(merge: TableMerge<Version>): string {
  const [first] = merge.overwritten;
  const { firstDisputed } = merge;
  if (first !== undefined) return overwritten(first);
  if (firstDisputed === undefined) return "";
  return `the relays disagree whether the record key ${quoted(firstDisputed)} is erased or overwritten`;
}

export function quoted(key: string): string {
  return JSON.stringify(key.slice(0, 100));
}

function overwritten(key: string): string {
  return `other senders have overwritten the record key ${quoted(key)}, so its value is not known`;
}

/** Throws if a key's newest record is of an unwanted sender. */
export function requireNotOverwritten(merge: TableMerge<Version>, topic: string, key: string): void {
  if (!merge.overwritten.has(key)) return;
  const advice = "limit the topic's writers with a policy, and publish the value again";
  throw new KeyOverwrittenError(`${topic}: ${overwritten(key)}; ${advice}`, key);
}
