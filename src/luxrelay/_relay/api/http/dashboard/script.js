// The dashboard of a relay: the connection, the token, and what needs attention.

import { at, clock, make, say, span, update, visible } from "./dom.js";
import { showGroups } from "./groups.js";
import { drawMessages, showMessages } from "./messages.js";
import { sampledTroubles, showRelay, startSamples } from "./relay.js";
import { authorization, openTopic, searchTopics, showRecentTopics } from "./topics.js";

const RETRY_FIRST_MS = 500;
const RETRY_MOST_MS = 5000;
const SILENCE_MS = 15000;

const page = { state: null, troubles: "", retryMs: RETRY_FIRST_MS, heard: 0, socket: null };

function showState(state) {
  const { info } = state;
  if (!page.state) drawMessages();
  page.state = state;
  say("name", info.name);
  document.title = `${info.name} · LuxRelay`;
  say("network", "network " + info.network);
  say("version", "version " + info.version);
  say("uptime", "up " + span(state.uptimeS));
  health(state.healthy ? "good" : "bad", state.healthy ? "Ready" : "Not ready");
  at("stale").hidden = true;
  showGroups(state);
  showRecentTopics(state);
  showRelay(state);
  showTroubles([...state.troubles, ...sampledTroubles(state.troubles)]);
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

function health(state, words) {
  const pill = at("health");
  if (pill.dataset.state !== state) pill.dataset.state = state;
  say("health-text", words);
  if (state === "waiting" && page.state) {
    say("stale", `No connection: showing the state at ${clock.format(page.state.ms)}.`);
    at("stale").hidden = false;
  }
}

function take(event) {
  const frame = JSON.parse(event.data);
  [page.heard, page.retryMs] = [Date.now(), RETRY_FIRST_MS];
  if (frame.type === "samples") startSamples(frame);
  else if (frame.type === "state") showState(frame);
  else if (frame.type === "messages") showMessages(frame);
}

/** Returns what the token may read: `all`, some `topics`, or `nothing`. */
async function access() {
  const status = async (path) => (await fetch(path, { headers: authorization(), signal: AbortSignal.timeout(SILENCE_MS) })).status;
  const whole = await status("v1/peers");
  if (whole === 200) return "all";
  const some = whole === 403 ? await status("v1/directory?limit=1") : whole;
  if (![200, 401, 403].includes(some)) throw new Error(`status ${some}`);
  return some === 200 ? "topics" : "nothing";
}

async function connect() {
  const token = sessionStorage.getItem("token");
  const allowed = await access().catch(() => undefined);
  if (!allowed) return retry();
  if (allowed === "nothing") return lock();
  const isFirst = at("main").hidden;
  at("door").hidden = true;
  at("main").hidden = false;
  at("main").classList.toggle("limited", allowed === "topics");
  if (isFirst) openTopic();
  if (allowed === "topics") {
    health("idle", "Limited token");
    return searchTopics();
  }
  const protocols = token ? ["luxrelay.v1", "luxrelay.token." + token] : ["luxrelay.v1"];
  // Every address is relative to the page, which a proxy may serve below a path.
  const socket = new WebSocket(new URL("dashboard/live", location.href).href.replace(/^http/, "ws"), protocols);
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

function lock() {
  // Nothing that the token has read stays on the page once it is refused.
  if (!at("main").hidden) return location.reload();
  say("door-text", sessionStorage.getItem("token") ? "The relay refused this token." : "");
  sessionStorage.removeItem("token");
  health("waiting", "Locked");
  at("door").hidden = false;
  at("token").focus();
}

at("door").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", at("token").value.trim());
  at("token").value = "";
  connect();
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
addEventListener("token-refused", lock);
setInterval(() => { if (page.socket && Date.now() - page.heard > SILENCE_MS) page.socket.close(); }, 1000);
connect();
