/** Finds the topics in which a store holds messages that no relay has confirmed. */

import { object, string } from "./json.js";
import type { SigningKey } from "./key.js";
import { laneOf, topicNamespace } from "./namespace.js";
import { type Store, storedKey } from "./store.js";

/** Yields the topics of a key, by default the store's; one may come twice. A value without a topic is passed over. */
export async function* unsentTopics(
  store: Store,
  key: SigningKey | undefined,
  signal: AbortSignal,
): AsyncGenerator<string> {
  const names = ((await store.names?.()) ?? []).filter((name) => /^(queue-\w+\.\d+|lane-\w+)$/.test(name));
  // The queues first: they are few, and most likely to have something.
  for (const name of names.sort().reverse()) {
    if (signal.aborted) return;
    const text = await store.get(name);
    if (!text?.includes('"topic":')) continue;
    key ??= await storedKey(store, signal);
    try {
      const { topic, lane } = object(JSON.parse(text));
      if (lane === laneOf(topicNamespace(string(topic)), key.publicField)) yield string(topic);
    } catch {
      // A damaged value must not hide the others; a publisher of its topic reports it.
    }
  }
}
