/** The newest record of one key, from all relays that answer. */

import { envelopeBytes } from "../blob/envelope.js";
import type { Connection } from "../connection.js";
import type { ReaderKey } from "../encryption/reading.js";
import { isRelayError, KeyErasedError, type RelayError } from "../errors.js";
import type { Gateway } from "../gateway.js";
import type { Message } from "../message.js";
import type { Owners } from "../owners/check.js";
import { opening } from "../wait.js";
import { doubtOf, doubtOfKeys, quoted, requireNotOverwritten, tellingFault } from "./faults.js";
import { readKey } from "./page.js";
import { type TableOptions, TableReader } from "./reader.js";

/** Returns what `Client.get` does. */
export async function lookUp(
  relay: Connection,
  topic: string,
  key: string,
  { senders, signal }: TableOptions,
  owners: Owners | undefined,
  readerKey: ReaderKey,
  warn: (error: Error) => void,
): Promise<Message | undefined> {
  envelopeBytes({ key, deleted: true });
  const stop = new AbortController();
  const reader = new TableReader(relay, topic, senders, owners, readerKey, stop.signal);
  const { relays, merge } = reader;
  const doubt = await opening(stop, signal, async () => {
    await reader.open();
    return (await relays.retrying(() => askAll(reader, key))) || doubtOfKeys(merge);
  });
  stop.abort();
  if (doubt && relays.current.http.state.probe.needsWarning(doubt)) {
    warn(new Error(`${topic}: the value may be stale: ${doubt}`));
  }
  if (merge.isErased(key)) throw new KeyErasedError(`${topic}: the record key ${quoted(key)} is erased`);
  requireNotOverwritten(merge, topic, key);
  return merge.values.get(key)?.readable;
}

/** Returns why the value may be stale. */
async function askAll(reader: TableReader, key: string): Promise<string> {
  const { relays, isSelective } = reader;
  const asked = [relays.current, ...relays.others(relays.current)];
  const said: string[] = [];
  const faults: RelayError[] = [];
  const ask = async (gateway: Gateway): Promise<void> => {
    try {
      await relays.knownLimits(gateway);
      const page = await readKey(gateway, key);
      await reader.take(gateway, page);
      said.push(page.incomplete);
    } catch (error) {
      if (!isRelayError(error)) throw error;
      faults.push(error);
    }
  };
  await Promise.all(asked.map(ask));
  if (!said.length) throw tellingFault(faults);
  const silent = relays.all.filter((each) => !asked.includes(each)).map(({ http }) => `${http.url} does not answer`);
  return doubtOf(said, [...faults.map(({ message }) => message), ...silent], isSelective);
}
