/**
 * `TableMerge`: a reader's table, made of what each of its relays says. There is no I/O here.
 *
 * Each relay has a view, in which the newest record of a key wins, and the table has the newest over all views. Records
 * are signed, so a relay can only withhold them, and one honest relay makes up for it.
 *
 * An erasure is a relay's word, so it clears only that relay's view. It also hides the copies of relays that cannot
 * take back their own: one that does not answer, and a partner, which obeys other orders. Where one relay erases
 * what another shows, either may lie: the key is disputed, and counts as erased only if more relays say so.
 *
 * A key is overwritten if its newest record is of an unwanted sender. Relays keep no older one, so its value is not
 * known. But a lying relay can sign such a record itself. So while other relays show a wanted record or an erasure, the
 * key is disputed too, and overwritten only if they are fewer.
 *
 * A relay may withdraw its pages. Its former view counts until the new one is whole, so no key falls back meanwhile.
 *
 * The caller leaves out what fails a signature, a policy or the clock.
 */

import { sha256 } from "#primitives";

import { hex16 } from "../blob/pack.js";
import { concat, fromHex, toHex, utf8 } from "../bytes.js";

const KEY_HASH_BYTES = 20;
/** Erased keys of one view, and its keys of unwanted senders: a lying relay can make up both. */
const UNSIGNED_MAX = 4_194_304;

/** One record of a key. */
export interface Version {
  /** The cursor of its signed message; a greater one is newer. */
  readonly order: string;
  readonly index: number;
  readonly deleted: boolean;
}

class View<V> {
  readonly records = new Map<string, V>();
  /** By the hash of a key, the order up to which it is erased. */
  readonly floors = new Map<string, string>();
  /** By key, the order of the newest record of an unwanted sender. */
  readonly unwanted = new Map<string, string>();

  constructor(readonly relay: number) {}
}

const orderOf = ({ order, index }: Version): string => order + hex16(index);

function isNewer(version: Version, other: Version | undefined): boolean {
  return !other || (version.order === other.order ? version.index > other.index : version.order > other.order);
}

/** A relay is its place in the reader's list. */
export class TableMerge<V extends Version> {
  /** The newest record of each key, unless that is a deletion. */
  readonly values = new Map<string, V>();
  /** The keys whose values are not known, because unwanted senders have replaced them. */
  readonly overwritten = new Set<string>();
  /** Once the caller has set it: the keys whose values have changed, which it takes out. */
  changed: Set<string> | undefined;
  readonly #namespace: Uint8Array;
  readonly #deletions = new Map<string, V>();
  readonly #views = new Map<number, View<V>>();
  readonly #former = new Map<number, View<V>>();
  readonly #firms = new Map<number, string>();
  readonly #silent = new Set<number>();
  /** By hash. It is built at the first erasure, since most tables have none. */
  #keys: Map<string, string> | undefined;
  /** The keys of which some view has an unwanted record. */
  readonly #contested = new Set<string>();
  readonly #disputed = new Set<string>();

  constructor(namespace: string) {
    this.#namespace = fromHex(namespace);
  }

  /** Takes records that a relay has shown; returns whether they add a key to its view. */
  add(relay: number, records: ReadonlyMap<string, V>): boolean {
    const own = this.#viewOf(relay).records;
    const known = own.size;
    for (const [key, version] of records) {
      if (isNewer(version, own.get(key))) own.set(key, version);
      if (this.#keys) this.#keys.set(this.#hashOf(key), key);
      else if (this.#contested.has(key)) this.#settle([key]);
      else if (isNewer(version, this.#newest(key))) this.#set(key, version);
    }
    if (this.#keys) this.#settle(records.keys());
    return own.size > known;
  }

  /** Notes records that a relay has shown of a sender whom the reader does not admit. */
  addUnwanted(relay: number, records: ReadonlyMap<string, V>): void {
    for (const [key, version] of records) this.addUnknown(relay, key, orderOf(version));
  }

  /** Notes the order of a record that leaves a relay without a value of the key for this reader. */
  addUnknown(relay: number, key: string, order: string): void {
    const own = this.#viewOf(relay).unwanted;
    if (!own.has(key) && own.size >= UNSIGNED_MAX) return;
    if (order > (own.get(key) ?? "")) own.set(key, order);
    this.#contested.add(key);
    this.#keys?.set(this.#hashOf(key), key);
    this.#settle([key]);
  }

  get firstDisputed(): string | undefined {
    return this.#disputed.values().next().value;
  }

  /** Counts records of all views as unwanted, because the reader no longer admits their senders. */
  remove(isRefused: (version: V) => boolean): void {
    const keys = new Set<string>();
    for (const { records, unwanted } of this.#allViews) {
      for (const [key, version] of records) {
        if (!isRefused(version)) continue;
        records.delete(key);
        if (orderOf(version) > (unwanted.get(key) ?? "")) unwanted.set(key, orderOf(version));
        this.#contested.add(key);
        keys.add(key);
      }
    }
    this.#settle(keys);
  }

  /** Takes a relay's word that the key with a hash is erased up to an order. */
  erase(relay: number, hash: string, order: string): void {
    const { floors } = this.#viewOf(relay);
    if (!this.#keys) {
      const known = new Set(this.#allViews.values().flatMap(({ records }) => records.keys()));
      for (const key of this.#contested) known.add(key);
      this.#keys = new Map(known.values().map((key) => [this.#hashOf(key), key]));
    }
    if ((floors.has(hash) || floors.size < UNSIGNED_MAX) && order > (floors.get(hash) ?? "")) floors.set(hash, order);
    this.#settleHashes([hash]);
  }

  /** Returns whether a key has been erased, and has had no record since. */
  isErased(key: string): boolean {
    if (!this.#keys || this.#newest(key) || this.overwritten.has(key)) return false;
    const hash = this.#hashOf(key);
    return this.#allViews.some(({ floors }) => floors.has(hash));
  }

  /** Begins a relay's view again. */
  restart(relay: number): void {
    const unfinished = this.#viewOf(relay);
    this.#views.delete(relay);
    const former = this.#former.get(relay);
    if (!former) {
      this.#former.set(relay, unfinished);
      return;
    }
    for (const [key, version] of unfinished.records) former.records.set(key, version);
    for (const [hash, order] of unfinished.floors) former.floors.set(hash, order);
    for (const [key, order] of unfinished.unwanted) former.unwanted.set(key, order);
    this.#settle([...unfinished.records.keys(), ...unfinished.unwanted.keys()]);
  }

  /** Notes that a relay's view is whole. */
  complete(relay: number): void {
    const former = this.#former.get(relay);
    if (!former) return;
    this.#former.delete(relay);
    this.#settle([...former.records.keys(), ...former.unwanted.keys()]);
    this.#settleHashes(former.floors.keys());
  }

  /** Notes that a relay has answered, and its member of a consortium. */
  answered(relay: number, firm: string): void {
    if (!this.#silent.delete(relay) && this.#firms.get(relay) === firm) return;
    this.#firms.set(relay, firm);
    this.#settleDoubtful();
  }

  /** Notes that a relay does not answer. */
  failed(relay: number): void {
    if (this.#silent.has(relay)) return;
    this.#silent.add(relay);
    this.#settleDoubtful();
  }

  get #allViews(): View<V>[] {
    return [...this.#views.values(), ...this.#former.values()];
  }

  #viewOf(relay: number): View<V> {
    const view = this.#views.get(relay) ?? new View<V>(relay);
    this.#views.set(relay, view);
    return view;
  }

  #newest(key: string): V | undefined {
    return this.values.get(key) ?? this.#deletions.get(key);
  }

  #hashOf(key: string): string {
    return toHex(sha256(concat(this.#namespace, utf8(key))).subarray(0, KEY_HASH_BYTES));
  }

  /** The reader's own member is that of the first relay in its list that has answered. */
  #isPartner(relay: number): boolean {
    const firm = this.#firms.get(relay);
    return !!firm && firm !== this.#firms.get(Math.min(...this.#firms.keys()));
  }

  #hides(eraser: number, holder: number): boolean {
    const cannotTakeBack = this.#silent.has(holder) || this.#isPartner(holder);
    return eraser === holder || (cannotTakeBack && !this.#isPartner(eraser));
  }

  /** Settles the keys that depend on which relays answer. */
  #settleDoubtful(): void {
    this.#settle([...this.#contested]);
    for (const { floors } of this.#allViews) this.#settleHashes(floors.keys());
  }

  #settleHashes(hashes: Iterable<string>): void {
    this.#settle(Iterator.from(hashes).flatMap((hash) => (this.#keys?.has(hash) ? [this.#keys.get(hash) ?? ""] : [])));
  }

  /** Finds the values of some keys again. */
  #settle(keys: Iterable<string>): void {
    const views = this.#allViews;
    for (const key of keys) {
      const hash = this.#keys ? this.#hashOf(key) : "";
      const isErased = views.some(({ floors }) => floors.has(hash));
      const erasersOf = (version: V): number[] =>
        views.filter(({ floors }) => orderOf(version) <= (floors.get(hash) ?? "")).map(({ relay }) => relay);
      const holders = new Set<number>();
      let newest: V | undefined;
      for (const { relay: holder, records } of views) {
        const version = records.get(key);
        if (!version || (isErased && erasersOf(version).some((eraser) => this.#hides(eraser, holder)))) continue;
        holders.add(holder);
        if (isNewer(version, newest)) newest = version;
      }
      const erasers = new Set(isErased && newest ? erasersOf(newest).filter((relay) => !this.#isPartner(relay)) : []);
      if (erasers.size > holders.size) newest = undefined;
      const overwriters = this.#contested.has(key) ? this.#overwriters(key, hash, newest) : new Set<number>();
      for (const { relay, floors } of views) if (floors.has(hash)) holders.add(relay);
      const isOverwritten = overwriters.size > holders.difference(overwriters).difference(this.#silent).size;
      if (erasers.size || (overwriters.size && !isOverwritten)) this.#disputed.add(key);
      else this.#disputed.delete(key);
      if (isOverwritten && !this.overwritten.has(key)) this.changed?.add(key);
      if (isOverwritten) this.overwritten.add(key);
      else this.overwritten.delete(key);
      this.#set(key, isOverwritten ? undefined : newest);
    }
  }

  /** Returns the relays that show an unwanted record above a key's newest wanted one. */
  #overwriters(key: string, hash: string, newest: V | undefined): Set<number> {
    const views = this.#allViews.filter(({ unwanted }) => unwanted.has(key));
    if (!views.length) this.#contested.delete(key);
    const isAbove = ({ unwanted, floors }: View<V>): boolean =>
      [newest && orderOf(newest), floors.get(hash)].every((order = "") => order < (unwanted.get(key) ?? ""));
    return new Set(views.filter(isAbove).map(({ relay }) => relay));
  }

  #set(key: string, version: V | undefined): void {
    const before = this.values.get(key);
    const after = version?.deleted ? undefined : version;
    if (version?.deleted) this.#deletions.set(key, version);
    else this.#deletions.delete(key);
    // Also the same record, whose later copy may have been decrypted.
    if (after) this.values.set(key, after);
    else this.values.delete(key);
    if (before?.order !== after?.order || before?.index !== after?.index) this.changed?.add(key);
  }
}
