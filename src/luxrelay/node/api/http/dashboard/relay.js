// The relay's own figures: rates, the store, maintenance and peers.

import { amount, at, counted, make, one, say, shape, size, span, update, whole } from "./dom.js";

const SAMPLES_MAX = 180;
const LATENCY_SAMPLES = 60;
const LATE_MS = 500;
const STALLED_MS = 60_000;
const DAY_MS = 86_400_000;
const LINKED = ["live", "comparing"];
const DOORS = ["gossip", "publish", "sync"];

let samples = [];
/** The upper bounds of the latency buckets. */
let bounds = [];

export function startSamples(first) {
  ({ samples, bounds } = first);
  showSamples();
}

/** Returns what only the samples show, in the form of the relay's own list of troubles. */
export function sampledTroubles(listed) {
  const late = percentile(0.99), rejected = samples.length > 1 ? recently("rejected") : 0, found = [];
  const has = (prefix) => listed.some(({ name }) => name.startsWith(prefix));
  if (late > LATE_MS && !has("clock")) {
    const text = late === Infinity ? "1 in 100 messages from peers takes more than 30 s" : `messages from peers arrive late: 99 % within ${within(late)}`;
    found.push({ text, remedy: "check the load of the relays, and the senders' clocks" });
  }
  if (rejected && !has("refused") && !has("network")) {
    found.push({ text: `${counted(rejected, "message")} from peers rejected in the last minute`, remedy: "the column Refused of the peers shows who sent them" });
  }
  return found;
}

export function rates() {
  const found = [];
  for (let i = 1; i < samples.length; i += 1) {
    const before = samples[i - 1], after = samples[i];
    const seconds = Math.max(0.2, (after.ms - before.ms) / 1000);
    const entry = { ms: after.ms };
    for (const door of DOORS) entry[door] = Math.max(0, after.accepted[door] - before.accepted[door]) / seconds;
    entry.all = DOORS.reduce((sum, door) => sum + entry[door], 0);
    found.push(entry);
  }
  return found;
}

function recently(name) {
  const last = samples.at(-1), first = samples.at(-Math.min(samples.length, LATENCY_SAMPLES));
  return Math.max(0, last[name] - first[name]);
}

function percentile(share) {
  if (samples.length < 2) return null;
  const last = samples.at(-1).latency;
  const first = samples.at(-Math.min(samples.length, LATENCY_SAMPLES)).latency;
  const counts = last.map((value, i) => value - first[i]);
  const total = counts.at(-1);
  if (total <= 0) return null;
  const place = counts.findIndex((count) => count >= share * total);
  return place < bounds.length ? bounds[place] : Infinity;
}

const within = (ms) => ms === null ? "–" : ms === Infinity ? "> 30 s" : ms >= 1000 ? one.format(ms / 1000) + " s" : ms + " ms";

function drawSpark(series) {
  const svg = at("rate-spark");
  const shown = series.slice(-60);
  const top = Math.max(1, ...shown.map((entry) => entry.all));
  const step = 100 / Math.max(1, 59);
  const begin = 100 - (shown.length - 1) * step;
  const points = shown.map((entry, i) => `${(begin + i * step).toFixed(2)} ${(31 - 28 * entry.all / top).toFixed(2)}`);
  svg.setAttribute("viewBox", "0 0 100 34");
  svg.setAttribute("preserveAspectRatio", "none");
  svg.replaceChildren(...(points.length > 1 ? [shape("path", { d: "M" + points.join("L") })] : []));
}

function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return [1, 2, 5, 10].map((n) => n * power).find((n) => n >= value) || 10 * power;
}

function drawChart(series) {
  const svg = at("chart");
  const width = svg.clientWidth || 800, height = svg.clientHeight || 230;
  const left = 44, bottom = 22, topRoom = 8;
  const high = ceiling(Math.max(4, ...series.map((entry) => entry.all)));
  const step = (width - left) / (SAMPLES_MAX - 1);
  const x = (i) => width - (series.length - 1 - i) * step;
  const y = (value) => topRoom + (height - bottom - topRoom) * (1 - value / high);
  const parts = [];
  for (const share of [0, 0.5, 1]) {
    const level = y(high * share);
    parts.push(shape("line", { class: "grid", x1: left, x2: width, y1: level, y2: level }));
    const label = shape("text", { x: left - 8, y: level + 4, "text-anchor": "end" });
    label.textContent = amount(high * share);
    parts.push(label);
  }
  for (const [seconds, words] of [[180, "3 min ago"], [120, "2 min"], [60, "1 min"], [0, "now"]]) {
    const place = Math.max(left, width - (seconds / SAMPLES_MAX) * (width - left));
    const label = shape("text", { x: place, y: height - 5, "text-anchor": seconds ? (seconds === 180 ? "start" : "middle") : "end" });
    label.textContent = words;
    parts.push(label);
  }
  const base = series.map(() => 0);
  for (const door of DOORS) {
    if (series.length < 2) break;
    const upper = series.map((entry, i) => base[i] + entry[door]);
    const there = upper.map((value, i) => `${x(i).toFixed(1)} ${y(value).toFixed(1)}`);
    const back = base.map((value, i) => `${x(i).toFixed(1)} ${y(value).toFixed(1)}`).reverse();
    parts.push(shape("path", { class: door, d: `M${there.join("L")}L${back.join("L")}Z` }));
    upper.forEach((value, i) => { base[i] = value; });
  }
  svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
  svg.replaceChildren(...parts);
  const now = series.at(-1);
  if (now) svg.setAttribute("aria-label", `Last second: ${amount(now.gossip)} by gossip, ${amount(now.publish)} published here, ${amount(now.sync)} replicated; most in three minutes ${amount(Math.max(...series.map((entry) => entry.all)))}`);
}

function showSamples() {
  const series = rates();
  const lately = series.slice(-5);
  const mean = lately.length ? lately.reduce((sum, entry) => sum + entry.all, 0) / lately.length : 0;
  say("rate", lately.length ? amount(mean) : "–");
  drawSpark(series);
  drawChart(series);
  if (samples.length > 1) {
    const received = recently("received"), again = recently("duplicates");
    say("dup", received ? one.format(100 * again / received) + " %" : "–");
    const refused = recently("rejected");
    say("rejected", refused ? whole.format(refused) + " rejected in a minute" : "none rejected in a minute");
  }
  say("p99", within(percentile(0.99)));
  at("p99").className = (percentile(0.99) || 0) > LATE_MS ? "warn" : "";
  const half = percentile(0.5);
  say("p50", samples.length < 2 ? "" : half === null ? "no gossip in the last minute" : "half below " + within(half));
}

export function showRelay(state) {
  if (state.sample.ms > (samples.at(-1)?.ms ?? 0)) samples.push(state.sample);
  if (samples.length > SAMPLES_MAX) samples.shift();
  showSamples();
  const { store, net } = state;
  const relays = state.consortium?.relays ?? [];
  // Partners do not gossip, so the router does not count them.
  const partners = relays.filter((relay) => LINKED.includes(relay.link) && !net.peers.some((peer) => peer.peerId === relay.peer_id));
  // The connection to a peer that is frozen, or behind a cut network, stays open for a while.
  const isOpen = (id) => net.peers.some(({ peerId }) => peerId === id);
  const absent = Object.keys(net.listed).filter((id) => !isOpen(id) || net.unreached.includes(id));
  const present = net.connected + partners.length - absent.filter(isOpen).length, lacking = net.peers.length < net.peersTotal ? [] : absent;
  say("peers", whole.format(present) + (lacking.length ? ` of ${whole.format(present + lacking.length)}` : ""));
  at("peers").className = lacking.length ? "warn" : "";
  const meshes = Object.values(net.mesh);
  const meshed = meshes.length ? Math.max(...meshes) : 0;
  say("mesh-sum", net.connected && !lacking.length ? `(${whole.format(meshed)} in the mesh)` : "");
  say("peers-note", lacking.length ? `not connected: ${lacking.map((id) => net.listed[id]).join(", ")}` : net.connected ? `${counted(meshes.length, "topic")}, ${whole.format(net.pending)} in validation` : "");
  for (const each of document.querySelectorAll(".of-peers")) each.hidden = net.connected <= absent.filter(isOpen).length;
  say("stored", amount(store.messages));
  say("stored-max", store.messages === 1 ? "signed message" : "signed messages");
  const used = Math.min(100, 100 * store.sizeBytes / store.maxBytes);
  const meter = at("store-meter");
  meter.setAttribute("aria-valuenow", used.toFixed(1));
  meter.setAttribute("aria-valuetext", `${size(store.sizeBytes)} of ${size(store.maxBytes)}`);
  meter.title = meter.getAttribute("aria-valuetext");
  meter.firstElementChild.style.width = used + "%";
  say("window", store.windowS ? span(store.windowS) : "–");
  say("stored-note", `${size(store.sizeBytes)} of ${size(store.maxBytes)}`);
  meter.hidden = false;
  showCare(state);
  showConsortium(state.consortium, state.resolved?.now_ms);
  showPeers(net, new Map([...Object.entries(net.listed), ...relays.map((relay) => [relay.peer_id, relay.member])]));
}

function clockText(clock) {
  if (!clock.peers) return "no peer has reported its clock";
  const side = clock.offset_ms < 0 ? "behind" : "ahead";
  return `${(Math.abs(clock.offset_ms) / 1000).toFixed(1)} s ${side}, of ${clock.peers}${clock.state === "unknown" ? ": too few to be reliable" : `, spread ${(clock.spread_ms / 1000).toFixed(1)} s`}`;
}

function showCare(state) {
  const { gc, archive, catchUp, store } = state;
  const rows = [
    ["Catch-up", catchUp.complete == null ? "no sync peers" : (catchUp.complete ? "complete" : (catchUp.runs ? "behind" : "not yet")), catchUp.complete === false && Boolean(catchUp.runs)],
    ["Clock against peers", clockText(state.clock || {}), state.clock && (state.clock.state === "off" || state.clock.state === "wrong")],
    ["Missing messages", whole.format(state.missing), state.missing > 0],
    ...resolvedRows(state.resolved),
    ["Replicated from peers", whole.format(state.sample.accepted.sync), false],
    ["Failed calls", whole.format(catchUp.failures || 0), false],
    ["Deletion cycles", whole.format(gc.cycles) + (gc.running ? ", one runs" : ""), false],
    ["Expired and deleted", whole.format(gc.deleted), false],
    ["Evicted", whole.format(store.evicted), store.evicted > 0],
    ["Refused, no room", whole.format(store.refused), store.refused > 0],
    ["Archive follows", archive.handoffs ? whole.format(archive.handoffs) + " namespaces" : "none", false],
    ["Waiting for it", whole.format(archive.held), false],
    ["Read from memory", store.hitRate ? one.format(store.hitRate * 100) + " %" : "–", false],
    ["Clock", gc.clockMovedMs ? "jumped " + span(Math.abs(gc.clockMovedMs) / 1000) : "steady", gc.clockMovedMs !== 0],
  ];
  update(at("care"), rows.flatMap(([name, text, warn]) => [make("dt", "", name), make("dd", warn ? "warn" : "", text)]));
}

const TERMS = [["credit", "credit", 1], ["topic_penalty", "penalties", -1], ["application", "application", 1], ["colocation", "same address", -1], ["behaviour", "behaviour", -1]];

const shortPeer = (peerId) => `${peerId.slice(0, 6)}…${peerId.slice(-6)}`;

/** Returns a text in which the configured peers have their names or addresses in place of their ids. */
export function withPeerNames(text, listed) {
  return text.replace(/\b12D3KooW\w{44}\b/g, (id) => (listed[id] ? `${listed[id]} (${shortPeer(id)})` : id));
}

function peerCell(peerId, member) {
  const cell = make("td", "mono", `${member ? member + " " : ""}${shortPeer(peerId)}`);
  cell.title = peerId;
  return cell;
}

function resolvedCell(relay, ms, now) {
  if (!ms) return make("td", "n", relay.link === "self" ? "–" : "?");
  return make("td", now - ms > STALLED_MS ? "n warn" : "n", `${span(Math.max(0, now - ms) / 1000)} ago`);
}

/** The rows of the maintenance card on the resolved time of all topics. */
function resolvedRows(resolved) {
  if (!resolved) return [];
  const [holder] = [...resolved.sources].sort((a, b) => a.resolved_ms - b.resolved_ms);
  const name = (source) => (source.length > 40 ? `…${source.slice(-6)}` : source);
  const age = resolved.now_ms - holder.resolved_ms;
  const known = holder.resolved_ms !== null && !resolved.open_network;
  const stalled = known && age > STALLED_MS;
  const recent = resolved.losses.filter((loss) => resolved.now_ms - loss.until_ms < DAY_MS);
  const sources = [...new Set(recent.map((loss) => name(loss.source)))];
  return [
    ["Resolved until", known ? `${span(Math.max(0, age) / 1000)} ago${stalled ? `, held by ${name(holder.source)}` : ""}` : "unknown", stalled],
    ["Possible losses in 24 h", sources.length ? `from ${sources.join(", ")}` : "none", sources.length > 0],
  ];
}

function showConsortium(consortium, now) {
  at("consortium").hidden = !consortium;
  if (!consortium) return;
  say("consortium-title", `Consortium ${consortium.name}`);
  update(at("consortium-rows"), consortium.relays.map((relay) => make("tr", "",
    make("td", "", relay.member),
    peerCell(relay.peer_id),
    make("td", relay.link === "self" || LINKED.includes(relay.link) ? "" : "warn", relay.link),
    make("td", "n", relay.lag_messages === null ? "?" : whole.format(relay.lag_messages)),
    make("td", "n", relay.lag_messages ? span(relay.lag_s) : "–"),
    make("td", relay.version === consortium.version ? "n" : "n warn", relay.version ? whole.format(relay.version) : "–"),
    resolvedCell(relay, relay.received_until_ms, now),
    resolvedCell(relay, relay.delivered_until_ms, now),
  )));
}

function showPeers(net, members) {
  const rows = net.peers.filter(({ peerId }) => !net.unreached.includes(peerId)).map((peer) => {
    const line = make("tr");
    const id = peerCell(peer.peerId, members.get(peer.peerId));
    const terms = make("td");
    const list = make("div", "terms");
    for (const [name, words, sign] of TERMS) {
      const value = peer.score ? peer.score[name] * sign : 0;
      if (value) list.append(make("span", value < 0 ? "minus" : "", `${words} ${value > 0 ? "+" : "−"}${one.format(Math.abs(value))}`));
    }
    if (!list.children.length) list.append(make("span", "", peer.score ? "neutral" : "not scored yet"));
    terms.append(list);
    line.append(id, make("td", peer.score && peer.score.score < 0 ? "n warn" : "n", peer.score ? one.format(peer.score.score) : "–"), terms, make("td", "n", whole.format(peer.accepted || 0)), make("td", "n", whole.format(peer.duplicates || 0)), make("td", "n", whole.format((peer.rejected || 0) + (peer.malformed || 0))), make("td", "n", size(peer.bytesIn || 0)), make("td", "n", size(peer.bytesOut || 0)), make("td", "n", whole.format(peer.queuedFrames || 0)));
    return line;
  });
  update(at("peer-rows"), rows);
}

addEventListener("resize", () => { if (samples.length) drawChart(rates()); });
