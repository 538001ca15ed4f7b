// Who the user is. The page's address has a token, or the session of a login at backend.py.
import { browserStore, Client, connect, proveKey, storedKey } from "./node_modules/luxrelay/dist/luxrelay.min.js";

// A page waits for as long as its relays are away.
const connectMs = Infinity, waitMs = Infinity;

/** Resolves to the user's client, and to a function that gives the name of a sender. */
export function logIn() {
  addEventListener("hashchange", () => location.reload()); // as when the user corrects the token
  const settings = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  return settings.session ? withSession(settings) : withToken(settings);
}

async function withToken({ relay = "127.0.0.1:9643", token = "" }) {
  // The store keeps the key, and the lines that a closed tab has not sent.
  const client = new Client(connect(relay, token, { connectMs }), { store: browserStore(), waitMs });
  return { client, nameOf: async (sender) => sender.slice(0, 8) };
}

async function withSession({ user, session }) {
  const store = browserStore(`chat-${user}`); // each login has its own key and unsent lines
  const proof = proveKey(await storedKey(store), `${user} at https://chat.example.org`);
  const relays = await fetch("/relays").then((response) => response.json());
  const relay = connect(relays, async () => {
    const response = await fetch("/token", { method: "POST", headers: { session }, body: proof });
    if (response.status === 401) return null; // logged out
    if (!response.ok) throw new Error(`status ${response.status}`);
    return response.text();
  }, { connectMs });
  const names = new Map();
  async function nameOf(sender) { // from the backend: a name in a payload would only be a claim
    if (!names.get(sender)) names.set(sender, await fetch(`/names/${sender}`).then((it) => it.json(), () => null));
    return names.get(sender) ?? `unknown ${sender.slice(0, 8)}`;
  }
  return { client: new Client(relay, { store, waitMs }), nameOf };
}
