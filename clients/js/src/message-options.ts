/** What `publish` and `send` take besides the payload. */

export type Attributes = Readonly<Record<string, string>>;

/** What a sender says about a payload; it is signed with it, and counts against its 2 MiB. */
export interface MessageOptions {
  /** Up to 64, and 16 KiB in all. A name has up to 255 visible ASCII characters other than `=`. */
  attributes?: Attributes | undefined;
  /** Up to 255 bytes. A group runs one job for all messages with this id. */
  id?: string | undefined;
  /** What the record is about, in up to 1,024 bytes. It counts as one of the attributes. */
  key?: string | undefined;
  /** Marks the record as the deletion of its `key`; its payload must be empty. */
  deleted?: boolean | undefined;
  /** A group delivers the job no sooner; other subscribers get it at once. At most half the time to live. */
  delayMs?: number | undefined;
}
