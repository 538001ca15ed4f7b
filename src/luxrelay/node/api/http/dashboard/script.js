// The dashboard of a relay: the connection, the token, and what needs attention.

import { call, watch } from "./api.js";
import { at, clock, make, say, span, update, visible } from "./dom.js";
import { showGroups } from "./groups.js";
import { openTopic, refreshTopic } from "./history.js";
import { drawMessages, showMessages } from "./messages.js";
import { sampledTroubles, showRelay, startSamples, withPeerNames } from "./relay.js";
import { showSettings } from "./settings.js";
import { refreshTopics, searchTopics, showRecentTopics } from "./topics.js";

const RETRY_FIRST_MS = 500;
const RETRY_MOST_MS = 5000;
const SILENCE_MS = 15000;
/** What comes through the public API is read again after so long, and a state that stays so long is called old. */
const REFRESH_MS = 5000;
/** What a WebSocket's handshake can carry; the relay's tokens and JWTs are such. */
const TOKEN = /^[\w.-]{1,16384}$/;

/** `shownMs` is the time of what the page shows, and `changed` when that last moved, by this machine's clock. */
const page = { state: null, isLimited: false, shownMs: 0, changed: 0, troubles: "", retryMs: RETRY_FIRST_MS, heard: 0, socket: null };

function showState(state) {
  const { info } = state;
  // A relay that is too busy to read its state sends the last one again.
  if (state.ms !== page.shownMs) [page.shownMs, page.changed] = [state.ms, Date.now()];
  else if (Date.now() - page.changed > REFRESH_MS) return health("waiting", "Busy", "The relay is busy");
  if (!page.state) drawMessages();
  page.state = state;
  say("name", info.name);
  document.title = `${info.name} · LuxRelay`;
  say("network", "network " + info.network);
  say("version", "version " + info.version);
  say("uptime", "up " + span(state.uptimeS));
  health(state.healthy ? "good" : "bad", state.healthy ? "Ready" : "Not ready");
  showGroups(state);
  showRecentTopics(state);
  showRelay(state);
  showTroubles([...state.troubles.map((each) => ({ ...each, text: withPeerNames(each.text, state.net.listed) })), ...sampledTroubles(state.troubles)]);
}

function showTroubles(troubles) {
  at("alarm").hidden = !troubles.length;
  const sentence = (text) => visible(text[0].toUpperCase() + text.slice(1)) + ".";
  update(at("alarm-list"), troubles.map(({ text, remedy, failing }) =>
    make("li", failing ? "failing" : "", make("b", "", sentence(text)), remedy ? ` What to do: ${remedy}.` : "")));
  // A screen reader says each trouble once, and not whenever one of its numbers changes.
  const kinds = troubles.map(({ text }) => text.replace(/[\d,.]/g, "")).join();
  if (kinds !== page.troubles) say("alarm-news", troubles.map(({ text }) => sentence(text)).join(" "));
  page.troubles = kinds;
}

function health(state, words, cause = "No connection") {
  const pill = at("health");
  if (pill.dataset.state !== state) pill.dataset.state = state;
  say("health-text", words);
  const isStale = state === "waiting" && page.shownMs > 0;
  if (isStale) say("stale", `${cause}: showing the state at ${clock.format(page.shownMs)}.`);
  at("stale").hidden = !isStale;
}

function take(event) {
  const frame = JSON.parse(event.data);
  [page.heard, page.retryMs] = [Date.now(), RETRY_FIRST_MS];
  if (frame.type === "samples") startSamples(frame);
  else if (frame.type === "state") showState(frame);
  else if (frame.type === "messages") showMessages(frame);
}

/** Returns what the token may read, `all` or some `topics`; or else the `refusal` to show. */
async function access(token) {
  if (token !== null && !TOKEN.test(token)) return { refusal: "That is no token. Paste it without quotes or spaces." };
  const whole = page.isLimited ? undefined : await call("v1/peers");
  if (whole?.ok) return { allowed: "all" };
  const some = !whole || whole.status === 403 ? await call("v1/directory", { limit: 1 }) : whole;
  if (some.ok) return { allowed: "topics" };
  if (![400, 401, 403, 431].includes(some.status)) throw new Error(`status ${some.status}`);
  const { detail } = some.body;
  return { refusal: token === null ? "" : `The relay refused this token${detail ? `: ${visible(detail)}` : ""}.` };
}

async function connect() {
  const token = sessionStorage.getItem("token");
  const { allowed, refusal } = await access(token).catch(() => ({}));
  at("sign-out").hidden = token === null || refusal !== undefined;
  at("sign-in").hidden = token !== null || !allowed;
  if (refusal !== undefined) return lock(refusal);
  if (!allowed) return retry();
  const isFirst = at("main").hidden;
  if (isFirst) at("door").hidden = true;
  at("main").hidden = false;
  at("main").classList.toggle("limited", allowed === "topics");
  if (isFirst) openTopic();
  if (allowed === "topics") {
    // It has no socket, so only asking again shows that the relay is there.
    [page.isLimited, page.shownMs, page.retryMs] = [true, Date.now(), RETRY_FIRST_MS];
    health("idle", "Limited token");
    setTimeout(connect, REFRESH_MS);
    return isFirst && searchTopics();
  }
  const socket = watch();
  page.socket = socket;
  page.heard = Date.now();
  socket.onmessage = take;
  socket.onclose = () => { if (page.socket === socket) retry(); };
}

function retry() {
  page.socket = null;
  health("waiting", "Reconnecting");
  setTimeout(connect, page.retryMs * (0.75 + Math.random() / 2));
  page.retryMs = Math.min(page.retryMs * 2, RETRY_MOST_MS);
}

function lock(refusal) {
  // Nothing that the token has read stays on the page once it is refused.
  if (!at("main").hidden) return location.reload();
  say("door-text", refusal);
  sessionStorage.removeItem("token");
  health("waiting", "Locked");
  at("door").hidden = false;
  at("token").focus();
}

at("door").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", at("token").value.trim());
  at("token").value = "";
  // A page that was open without a token begins again with it.
  if (at("main").hidden) connect();
  else location.reload();
});

for (const id of ["sign-in", "settings-sign-in"]) {
  at(id).addEventListener("click", () => {
    say("door-title", "Sign in");
    at("door").hidden = false;
    at("token").focus();
  });
}

at("sign-out").addEventListener("click", () => {
  sessionStorage.removeItem("token");
  location.reload();
});

// Its address would close the open topic.
at("skip").addEventListener("click", (event) => {
  event.preventDefault();
  at("main").focus();
});

at("theme").addEventListener("click", () => {
  const root = document.documentElement;
  const dark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = dark ? "light" : "dark";
  localStorage.setItem("theme", root.dataset.theme);
});

const theme = localStorage.getItem("theme");
if (theme === "dark" || theme === "light") document.documentElement.dataset.theme = theme;
addEventListener("token-refused", () => lock("The relay refused this token."));
setInterval(() => {
  if (at("main").hidden || document.hidden || at("health").dataset.state === "waiting") return;
  refreshTopics();
  refreshTopic();
  showSettings();
}, REFRESH_MS);
setInterval(() => {
  if (!page.socket || Date.now() - page.heard <= SILENCE_MS) return;
  // The browser reports the end only when the relay has answered the close, or after a minute.
  page.socket.close();
  retry();
}, 1000);
connect();
