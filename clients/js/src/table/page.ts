/** The pages of a relay's table. */

import type { Gateway } from "../gateway.js";
import { array, hex, jsonOf, type JsonObject, object, string } from "../json.js";
import { parsing } from "../responses.js";

const KEY_HASH_BYTES = 20;
const ORDER_BYTES = 70;
/** A bit for each record that a pack can have. */
const BITMAP = /^[0-9a-f]{1,1024}$/;

/** A signed message, not yet verified. */
export interface PageEntry {
  readonly message: Uint8Array;
  /** A number in hex, with a bit for each record that counts. */
  readonly records: string;
}

/** A relay's word that the records of a key are erased, up to an order. */
export interface ErasedKey {
  readonly keyHash: string;
  readonly order: string;
}

/** A relay's word that a key's newest record repeats an id that `firstSender` has used before. */
export interface DroppedRepeat {
  readonly key: string;
  readonly order: string;
  readonly firstSender: string;
}

/** What has changed in one relay's table after a cursor. */
export interface TablePage {
  readonly entries: readonly PageEntry[];
  readonly erased: readonly ErasedKey[];
  readonly repeats: readonly DroppedRepeat[];
  readonly cursor: string;
  /** The relay has withdrawn its earlier pages, and this one begins the table again. */
  readonly restart: boolean;
  /** The pages up to this one are not the whole table. */
  readonly more: boolean;
  /** Why the relay may lack records that its peers have. */
  readonly incomplete: string;
  /** Its member of a consortium. */
  readonly firm: string;
}

export function isListed({ records }: PageEntry, index: number): boolean {
  return !!(parseInt(records.charAt(records.length - 1 - (index >> 2)), 16) & (1 << (index & 3)));
}

/** Returns the page after a cursor. The relay holds back an empty one for `waitMs`. */
export function readPage(gateway: Gateway, cursor: string, waitMs: number): Promise<TablePage> {
  return read(gateway, "/v1/table", { cursor, wait_ms: `${waitMs}` }, waitMs);
}

export function readKey(gateway: Gateway, key: string): Promise<TablePage> {
  return read(gateway, "/v1/table/key", { key }, 0);
}

async function read(gateway: Gateway, path: string, values: object, waitMs: number): Promise<TablePage> {
  const { http, namespace } = gateway;
  const query = new URLSearchParams({ ...(http.namesTopic ? { topic: http.topic } : { namespace }), ...values });
  const answer = await http.get(`${path}?${query.toString()}`, { timeoutMs: http.timeoutMs + waitMs });
  return parsing(http.url, () => pageOf(jsonOf(answer)));
}

function pageOf(value: JsonObject): TablePage {
  const erasedOf = ({ keyHash, order }: JsonObject): ErasedKey => ({
    keyHash: hex(keyHash, KEY_HASH_BYTES),
    order: hex(order, ORDER_BYTES),
  });
  const repeatOf = ({ key, order, firstSender }: JsonObject): DroppedRepeat => ({
    key: string(key),
    order: hex(order, ORDER_BYTES),
    firstSender: string(firstSender),
  });
  return {
    entries: array(value["entries"]).map(object).map(entryOf),
    erased: array(value["erased"]).map(object).map(erasedOf),
    repeats: array(value["repeats"] ?? [])
      .map(object)
      .map(repeatOf),
    cursor: string(value["cursor"]),
    restart: value["restart"] === true,
    more: value["more"] === true,
    // It goes into warnings.
    incomplete: string(value["incomplete"])
      .slice(0, 200)
      .replace(/[^ -~]/g, "?"),
    firm: string(value["firm"]),
  };
}

function entryOf(value: JsonObject): PageEntry {
  const records = string(value["records"]);
  if (!BITMAP.test(records)) throw new TypeError("expected the records of a message");
  return { message: Uint8Array.fromBase64(string(value["message"])), records };
}
