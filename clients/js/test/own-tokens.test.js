// Each listed relay gets its own token and no other.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, connect } from "../dist/index.js";
import { openWebSocket } from "../dist/websocket-node.js";
import { a, b, eventually, take, topicOf } from "./support.js";

/** Returns a client, and the tokens that each relay was sent. `answer` may replace a response of relay A. */
function tapped(t, relays, token) {
  const tap = { a: new Set(), b: new Set(), asked: 0, answer: undefined, sockets: [] };
  const sentTo = (url) => (url.includes(`${a.url.slice(4)}/`) ? tap.a : tap.b);
  tap.relay = connect(relays, token, {
    timeoutMs: 1000,
    connectMs: 60_000,
    async fetch(url, init) {
      sentTo(url).add(init.headers.Authorization.replace("Bearer ", ""));
      if (sentTo(url) === tap.b) tap.asked++;
      return (sentTo(url) === tap.a && tap.answer?.()) || fetch(url, init);
    },
    webSocket(url, protocols) {
      sentTo(url).add(protocols.find((each) => each.startsWith("luxrelay.token.")).replace("luxrelay.token.", ""));
      return openWebSocket(url, protocols);
    },
  });
  tap.client = new Client(tap.relay, { onWarning() {} });
  t.after(() => tap.client.close({ flush: false }).catch(() => {}));
  return tap;
}

const revoked = () => Response.json({ code: "gateway.token", where: "revoked user" }, { status: 401 });

for (const [kind, of] of Object.entries({ tokens: (token) => token, callbacks: (token) => () => token })) {
  test(`own ${kind} stay apart, and a user whom one operator has revoked goes on`, async (t) => {
    t.mock.method(console, "warn", () => {});
    const tap = tapped(t, { [a.url]: of(a.token), [b.url]: of(b.token) });
    tap.answer = revoked;

    await tap.client.publish(topicOf(t), "moved");
    assert.deepEqual(await take(await tap.client.subscribe(topicOf(t), { onEvent() {} }), 1), ["moved"]);

    assert.deepEqual([[...tap.a], [...tap.b]], [[a.token], [b.token]]);
  });
}

test("a token that another relay refuses is logged once", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const tap = tapped(t, [a.url, b.url], a.token);
  const subscriber = await tap.client.subscribe(topicOf(t));

  await eventually(async () => (await subscriber.receive(0), tap.asked >= 3));

  const warnings = warn.mock.calls.map((call) => call.arguments.join(" "));
  assert.equal(warnings.filter((each) => each.includes(`${b.url} refuses the token`)).length, 1);
});

test("a logout forgets the token of every relay", async () => {
  const relay = connect({ [a.url]: a.token, [b.url]: b.token });
  relay.logout();
  for (const source of relay.tokens.values()) {
    await assert.rejects(source.get(new AbortController().signal), { status: 401 });
  }
});

test("unusable tokens are refused before anything is sent", () => {
  assert.throws(() => connect({ [a.url]: "x" }, "y"), /one for each/);
  assert.throws(() => connect([a.url], { [a.url]: "x" }), { code: "client.argument" });
  assert.throws(() => connect({ [a.url]: undefined }), { code: "client.argument" });
  assert.throws(() => connect({ [a.url]: "x", [`${a.url}/`]: "y" }), /two tokens/);
  assert.throws(() => connect({ [a.url]: "", "relay.invalid:1": "y" }), /in clear/);
});
