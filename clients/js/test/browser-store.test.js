import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { browserStore } from "../dist/index.js";

/** Gives Node the globals by which `browserStore` knows a browser. */
function inBrowser(t, storage) {
  globalThis.indexedDB = {};
  Object.defineProperty(navigator, "storage", { value: storage, configurable: true });
  t.after(() => delete globalThis.indexedDB && delete navigator.storage);
}

for (const [answer, persist] of [
  ["never comes", () => new Promise(() => {})],
  ["is an error", () => Promise.reject(new TypeError("storage is turned off"))],
]) {
  test(`a store asks the browser to keep its data, and works if the answer ${answer}`, async (t) => {
    const asked = t.mock.fn(persist);
    inBrowser(t, { persist: asked });

    const release = await browserStore().lock("name", AbortSignal.timeout(60_000));
    release();
    await nextTurn();

    assert.equal(asked.mock.callCount(), 1);
  });
}

test("a store opens in a worker, which cannot ask", (t) => {
  inBrowser(t, {});
  assert.ok(browserStore());
});
