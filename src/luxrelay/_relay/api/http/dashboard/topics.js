// The search for topics, and one topic with its history. Both use the public API with the user's token.

import { ago, at, counted, make, numberCell, say, short, size, swatch, topicLink, update, visible, whole } from "./dom.js";
import { contentOf, envelopeNodes, envelopeTexts } from "./envelope.js";

const FOUND_MAX = 50;
const PAGE_MESSAGES = 50;
const SEARCH_PAGE_MESSAGES = 500;
/** One step of a search through history ends at any of these; the user can go on. */
const SEARCHED_MAX = 20_000, SEARCHED_BYTES_MAX = 64 * 2 ** 20;
const SHOWN_MAX = 500;
const EXCERPT_CHARS = 600, PAYLOAD_CHARS_MAX = 65_536;
const SENDERS_MAX = 100;
const TYPING_MS = 250, REQUEST_MS = 15_000, BUSY_TRIES = 5;

const dated = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** The list without a search: the latest state's, or with a limited token undefined. */
let recent;
/** The open topic: `topic` or `namespace`, as the API takes it. */
let opened;
/** The cursor of the message that a link has pointed at. */
let marked = "";
/** Where the history that is shown goes on, and how many messages were read up to there. */
let reached = { cursor: "", count: 0 };
/** The addresses of the lanes in that history. */
const senders = new Map();

export function authorization() {
  const token = sessionStorage.getItem("token");
  return token ? { Authorization: `Bearer ${token}` } : {};
}

/** Returns the JSON of a call; waits while the relay asks for that. */
async function get(path, query, signal, headers = {}) {
  const url = `${path}?${new URLSearchParams(Object.entries(query).filter(([, value]) => value))}`;
  for (let tries = 1; ; tries += 1) {
    const answer = await fetch(url, { headers: { ...authorization(), ...headers }, cache: "no-store", signal: AbortSignal.any([signal, AbortSignal.timeout(REQUEST_MS)]) });
    const body = await answer.json();
    signal.throwIfAborted();
    if (answer.ok) return body;
    if (answer.status === 401) dispatchEvent(new Event("token-refused"));
    if (answer.status !== 429 || tries === BUSY_TRIES) throw new Error(body.detail || body.title);
    await new Promise((resume) => setTimeout(resume, 1000 * Math.min(5, Number(answer.headers.get("Retry-After")) || 1)));
  }
}

/** Returns a function that runs a job, ends the one before it, and reports a failure in a note. */
function oneAtATime(noteId, job) {
  let running;
  return async (...values) => {
    running?.abort();
    const { signal } = (running = new AbortController());
    try {
      await job(signal, ...values);
    } catch (error) {
      if (!signal.aborted) say(noteId, `Could not read from the relay: ${visible(error.message)}`);
    }
  };
}

function afterTyping(id, action) {
  let timer;
  at(id).addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(action, TYPING_MS);
  });
}

// The list of topics.

function showList(topics, now) {
  update(at("topic-rows"), topics.map((each) => {
    const name = make("td", "name", topicLink(each.topic, each.id ?? each.namespaceId));
    if (each.missing) name.append(make("small", "warn", `${whole.format(each.missing)} missing`));
    return make("tr", "", name, make("td", "n", whole.format(each.messages) + (each.more ? "+" : "")), make("td", "n", ago(each.lastTimestamp, now)));
  }));
  at("topic-table").hidden = !topics.length;
}

export function showRecentTopics(state) {
  recent = state;
  // A list that is sorted by activity must keep still while somebody chooses from it.
  if (at("search").value.trim() || at("topic-rows").matches(":hover, :focus-within")) return;
  showList(state.topics, state.ms);
  const { topicsTotal: total, topics: { length: shown } } = state;
  say("topics-note", !total ? "None yet." : total > shown ? `${shown} of ${counted(total, "topic")}. Search to find the others.` : "");
}

export const searchTopics = oneAtATime("topics-note", async (signal) => {
  const contains = at("search").value.trim(), found = [];
  if (!contains && recent) return showRecentTopics(recent);
  say("topics-note", "Searching…");
  let cursor = "";
  do {
    const page = await get("v1/directory", { contains, cursor, limit: FOUND_MAX - found.length }, signal);
    found.push(...page.topics);
    cursor = page.nextCursor;
    showList(found, Date.now());
  } while (cursor && found.length < FOUND_MAX);
  say("topics-note", cursor ? `The first ${FOUND_MAX}. Type more to narrow them down.` : found.length ? `${counted(found.length, "topic")} found.` : "No topic's name contains that.");
});

// One topic.

function cursorOf({ header, contentId }) {
  const hex = (number) => number.toString(16).padStart(16, "0");
  return hex(header.timestamp) + header.namespaceId.slice(2) + hex(header.seq) + contentId.slice(2);
}

/** A page holds what is below its cursor, so this is the cursor of the page that begins with a message. */
const above = (cursor) => (BigInt("0x" + cursor) + 1n).toString(16).padStart(cursor.length, "0");

/** Returns what a dead letter's first line says, and the original payload; undefined for another message. */
function deadLetter(text) {
  if (!text.startsWith('{"deadLetter": 1,')) return undefined;
  const end = text.indexOf("\n");
  try {
    const { group, attempts, reason, error } = JSON.parse(text.slice(0, end));
    return [`Dead letter of ${group} after ${counted(attempts, "attempt")}: ${error || reason}`.slice(0, EXCERPT_CHARS), text.slice(end + 1)];
  } catch {
    return undefined;
  }
}

function payloadNodes(text, wanted) {
  const match = wanted?.exec(text);
  const from = match && text.length > EXCERPT_CHARS ? Math.max(0, match.index - EXCERPT_CHARS / 4) : 0, to = from + EXCERPT_CHARS;
  const end = match ? match.index + match[0].length : from;
  const before = match ? [visible(text.slice(from, match.index)), make("mark", "", visible(match[0]))] : [];
  const excerpt = make("p", "text mono", from ? "…" : "", ...before, visible(text.slice(end, to)), to < text.length ? "…" : "");
  if (text.length <= EXCERPT_CHARS) return [excerpt];
  const label = text.length > PAYLOAD_CHARS_MAX ? `The first ${whole.format(PAYLOAD_CHARS_MAX)} characters` : "The whole payload";
  return [excerpt, make("details", "", make("summary", "", label), make("p", "text mono", visible(text.slice(0, PAYLOAD_CHARS_MAX))))];
}

function historyRow(message, { envelope, text }, wanted) {
  const { header, sender, contentId } = message;
  const by = make("span", "by", `${short(sender)} · message ${whole.format(header.seq)} · ${size(header.blobLen)}`);
  by.title = `sender ${sender}\ncontent id ${contentId}`;
  const time = make("time", "", dated.format(header.timestamp));
  time.dateTime = new Date(header.timestamp).toISOString();
  const row = make("li", "", swatch(sender), by, time), letter = deadLetter(text);
  if (cursorOf(message) === marked) {
    row.className = "marked";
    row.append(make("p", "label", "The job that you chose"));
  }
  if (letter) row.append(make("p", "label", visible(letter[0])));
  row.append(...envelopeNodes(envelope));
  if (text) row.append(...payloadNodes(letter ? letter[1] : text, wanted));
  else row.append(make("p", "text none", header.blobLen && !envelope ? "The payload has not reached this relay." : "(empty)"));
  return row;
}

/** Shows the messages below a cursor that contain the text to find; `more` adds them to those that are shown. */
const showHistory = oneAtATime("history-note", async (signal, before = "", more = false) => {
  if (!opened) return;
  const list = at("history"), text = at("find").value.trim();
  const wanted = text ? new RegExp(text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "iu") : undefined;
  if (!more) {
    list.replaceChildren();
    reached = { cursor: before, count: 0 };
  }
  at("older").hidden = true;
  say("history-note", "Reading…");
  let [found, read, readBytes, impaired] = [0, 0, 0, false];
  do {
    const page = await get("v1/history", { ...opened, before: reached.cursor, limit: wanted ? SEARCH_PAGE_MESSAGES : PAGE_MESSAGES }, signal);
    [reached.cursor, impaired] = [page.nextCursor, impaired || Boolean(page.impaired?.history)];
    for (const message of page.messages.reverse()) {
      const content = contentOf(message), texts = [content.text, ...envelopeTexts(content.envelope)];
      [read, readBytes] = [read + 1, readBytes + content.text.length + (content.envelope?.size ?? 0)];
      reached.count += 1;
      if (wanted && !texts.some((each) => wanted.test(each)) && ![message.sender, message.contentId].includes(text)) continue;
      senders.set(message.header.namespaceId, message.sender);
      list.append(historyRow(message, content, wanted));
      if (list.children.length > SHOWN_MAX) list.firstElementChild.remove();
      if ((found += 1) === PAGE_MESSAGES && message !== page.messages.at(-1)) {
        reached.cursor = cursorOf(message);
        break;
      }
    }
    if (wanted) say("history-note", `Searching… ${counted(reached.count, "message")} so far.`);
  } while (reached.cursor && (wanted || !found) && found < PAGE_MESSAGES && read < SEARCHED_MAX && readBytes < SEARCHED_BYTES_MAX);
  at("older").hidden = !reached.cursor;
  say("older", wanted ? "Search older messages" : "Older messages");
  const scope = `${reached.cursor ? "the last" : "all"} ${counted(reached.count, "stored message")}`;
  const notes = [
    before && !more && !list.querySelector(".marked") && "The job that you chose is no longer stored.",
    wanted ? `${list.children.length || "None"} found in ${scope}.` : !reached.cursor && (reached.count ? "Nothing older is stored." : "No message is stored."),
    impaired && "This relay may lack messages at present.",
  ];
  say("history-note", notes.filter(Boolean).join(" "));
});

const showSenders = oneAtATime("senders-note", async (signal) => {
  at("sender-rows").replaceChildren();
  if (!opened || !at("senders").open) return;
  const { topic, namespace } = opened;
  const parent = namespace ?? (await get("v1/topics", { content_topic: topic }, signal)).namespaceId;
  const { heads, nextCursor } = await get("v1/namespaces", { parent, limit: 1000 }, signal, topic ? { "Luxrelay-Topic": encodeURIComponent(topic) } : {});
  const lacks = (head) => Number(head.contiguousSeq < head.latestSeq);
  const lanes = heads.filter((each) => each.messages).sort((a, b) => lacks(b) - lacks(a) || b.latestTimestamp - a.latestTimestamp);
  at("sender-rows").append(...lanes.slice(0, SENDERS_MAX).map((head) => {
    const sender = senders.get(head.namespaceId);
    const name = make("td", "mono", ...(sender ? [swatch(sender), short(sender)] : ["lane " + short(head.namespaceId)]));
    name.title = `lane ${head.namespaceId}`;
    return make("tr", "", name, numberCell(head.messages), numberCell(head.latestSeq), numberCell(head.contiguousSeq, lacks(head)), make("td", "n", ago(head.latestTimestamp, Date.now())));
  }));
  say("senders-note", nextCursor || lanes.length > SENDERS_MAX ? "The topic has more senders than these." : "");
});

/** Opens the topic that the address names, so that a link to it can be shared. */
export function openTopic() {
  const values = new URLSearchParams(location.hash.slice(1));
  const [topic, namespace] = [values.get("topic"), values.get("namespace")];
  opened = topic ? { topic } : namespace ? { namespace } : undefined;
  marked = /^[0-9a-f]{136}$/.test(values.get("at")) ? values.get("at") : "";
  at("topic").hidden = !opened;
  at("live").hidden = Boolean(opened);
  at("find").value = "";
  at("senders").open = false;
  senders.clear();
  showHistory(marked && above(marked));
  if (!opened) return;
  say("topic-title", visible(topic ?? namespace));
  at("topic-title").focus();
}

afterTyping("search", searchTopics);
afterTyping("find", () => showHistory());
at("newest").addEventListener("click", () => showHistory());
at("older").addEventListener("click", async () => {
  await showHistory("", true);
  at(at("older").hidden ? "history" : "older").focus({ preventScroll: true });
});
at("senders").addEventListener("toggle", () => showSenders());
addEventListener("hashchange", openTopic);
