/** The LuxRelay client for browsers and Node. */

export { browserStore } from "./browser-store.js";
export { Client, type ClientOptions } from "./client.js";
export { connect, type Connection, type ConnectOptions } from "./connection.js";
export type { TopicInfo } from "./directory.js";
export {
  ArgumentError,
  DecryptionError,
  type ExceededBudget,
  KeyErasedError,
  KeyOverwrittenError,
  LuxRelayError,
  PolicyError,
  PublishError,
  RefusedError,
  RemoteError,
  StoreError,
  UnreachableError,
} from "./errors.js";
export { type Gap, logEvent, type SubscriberEvent } from "./events.js";
export type { Header } from "./header.js";
export type { HistoryOptions, HistoryPage } from "./history.js";
export { SigningKey } from "./key.js";
export type { Message } from "./message.js";
export type { MessageOptions } from "./message-options.js";
export type { ByPattern } from "./patterns.js";
export { proveKey, provenSender } from "./possession.js";
export type { PublisherStats, Receipt } from "./publisher.js";
export type { Last } from "./start.js";
export type { ClientStatus } from "./status.js";
export { memoryStore, type Release, type Store, storedKey } from "./store.js";
export type { Subscriber, SubscriberOptions } from "./subscriber.js";
export type { TableOptions } from "./table/reader.js";
export type { Table, TableChange } from "./table/table.js";
export type { TokenCallback } from "./token.js";
