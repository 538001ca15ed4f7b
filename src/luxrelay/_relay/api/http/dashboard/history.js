// One topic, with its history and its senders.

import { afterTyping, get, oneAtATime } from "./api.js";
import { ago, at, counted, make, numberCell, say, short, size, swatch, update, visible, whole } from "./dom.js";
import { contentOf, envelopeNodes, envelopeTexts } from "./envelope.js";

const PAGE_MESSAGES = 50;
const SEARCH_PAGE_MESSAGES = 500;
/** One step of a search through history ends at any of these; the user can go on. */
const SEARCHED_MAX = 20_000, SEARCHED_BYTES_MAX = 64 * 2 ** 20;
const SHOWN_MAX = 500;
const EXCERPT_CHARS = 600, PAYLOAD_CHARS_MAX = 65_536;
const SENDERS_MAX = 100;
const RECORDS_SHOWN_MAX = 200;

const dated = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** The open topic: `topic` or `namespace`, as the API takes it. */
let opened;
/** The cursor of the message that a link has pointed at. */
let marked = "";
/** Where the history that is shown goes on, and the messages, records and matches up to there. */
let reached = { cursor: "", count: 0, records: 0, matches: 0 };
/** The content id of the newest message when the history was read from its top; undefined while it is being read. */
let newest;
/** The addresses of the lanes in that history. */
const senders = new Map();

function cursorOf({ header, contentId }) {
  const hex = (number) => number.toString(16).padStart(16, "0");
  return hex(header.timestamp) + header.namespaceId.slice(2) + hex(header.seq) + contentId.slice(2);
}

/** A page holds what is below its cursor, so this is the cursor of the page that begins with a message. */
const above = (cursor) => (BigInt("0x" + cursor) + 1n).toString(16).padStart(cursor.length, "0");

function letterText({ group, attempts, reason, error, contentId }) {
  const id = typeof contentId === "string" ? ` (id ${contentId.slice(2, 14)})` : "";
  return `Dead letter of ${group} after ${counted(attempts, "attempt")}: ${error || reason}`.slice(0, EXCERPT_CHARS) + id;
}

/** Marks the dead letters that `luxrelay group retry` has put back. */
async function markRetried(signal) {
  const labels = at("history").querySelectorAll(".letter");
  if (!labels.length || !opened.topic) return;
  const { retried } = await get("v1/retries", { topic: opened.topic }, signal);
  for (const label of labels) {
    const { lane, seq, timestamp } = label.dataset;
    const isRetried = retried.some(({ namespaceId, first, last, newestMs }) => namespaceId === lane && first <= seq && seq <= last && timestamp <= newestMs);
    label.classList.toggle("retried", isRetried);
    label.firstElementChild.textContent = isRetried ? "Retried. " : "";
  }
}

/** Returns a record as it is shown: as text, or if it is binary as hex. */
const shownText = ({ label, text, hex }) => label + (hex ?? text);

const matches = (record, wanted) => wanted.test(shownText(record)) || wanted.test(record.text);

function recordNodes(records, wanted) {
  const matching = wanted ? records.filter((each) => matches(each, wanted)) : [];
  const shown = matching.length ? matching : records;
  const nodes = payloadNodes(shown.slice(0, RECORDS_SHOWN_MAX).map(shownText).join("\n"), wanted);
  const notes = [
    shown.length < records.length && `Found in ${counted(shown.length, "record")}.`,
    shown.length > RECORDS_SHOWN_MAX && `The first ${RECORDS_SHOWN_MAX} records are shown; search for others.`,
    shown.some(({ hex }) => hex) && "Binary data is shown as hex.",
  ].filter(Boolean);
  return notes.length ? [...nodes, make("p", "text none", notes.join(" "))] : nodes;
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

function historyRow(message, { letter, envelope, records }, wanted) {
  const { header, sender, contentId } = message;
  const by = make("span", "by", `${short(sender)} · message ${whole.format(header.seq)} · ${size(header.blobLen)}`);
  by.title = `sender ${sender}\ncontent id ${contentId}`;
  const time = make("time", "", dated.format(header.timestamp));
  time.dateTime = new Date(header.timestamp).toISOString();
  const row = make("li", "", swatch(sender), by, time);
  if (cursorOf(message) === marked) {
    row.className = "marked";
    row.append(make("p", "label", "The job that you chose"));
  }
  if (letter) {
    const label = make("p", "label letter", make("span"), visible(letterText(letter)));
    Object.assign(label.dataset, { lane: header.namespaceId, seq: header.seq, timestamp: header.timestamp });
    row.append(label);
  }
  row.append(...envelopeNodes(envelope));
  if (records.some(shownText)) row.append(...recordNodes(records, wanted));
  else row.append(make("p", "text none", header.blobLen && !envelope && !letter ? "The payload has not reached this relay." : "(empty)"));
  return row;
}

/** Shows the messages below a cursor that contain the text to find; `more` adds them to those that are shown. */
const showHistory = oneAtATime("history-note", async (signal, before = "", more = false) => {
  if (!opened) return;
  const list = at("history"), text = at("find").value.trim();
  const wanted = text ? new RegExp(text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "iu") : undefined;
  if (!more) {
    list.replaceChildren();
    reached = { cursor: before, count: 0, records: 0, matches: 0 };
    newest = undefined;
    say("newer", "");
  }
  at("older").hidden = true;
  say("history-note", "Reading…");
  let [found, read, readBytes, impaired] = [0, 0, 0, false];
  do {
    const page = await get("v1/history", { ...opened, before: reached.cursor, limit: wanted ? SEARCH_PAGE_MESSAGES : PAGE_MESSAGES }, signal);
    [reached.cursor, impaired] = [page.nextCursor, impaired || Boolean(page.impaired?.history)];
    if (!before && !more) newest ??= page.messages.at(-1)?.contentId ?? "";
    for (const message of page.messages.reverse()) {
      const content = contentOf(message), { letter, envelope, records } = content;
      [read, readBytes] = [read + 1, readBytes + message.header.blobLen];
      reached.count += 1;
      reached.records += records.length;
      if (wanted) {
        const about = [...envelopeTexts(envelope), ...(letter ? [letterText(letter)] : [])];
        const isAll = about.some((each) => wanted.test(each)) || [message.sender, message.contentId].includes(text);
        const count = isAll ? records.length : records.filter((each) => matches(each, wanted)).length;
        if (!count) continue;
        reached.matches += count;
      }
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
  const hasPacks = reached.records > reached.count;
  const messages = `${reached.cursor ? "the last" : "all"} ${counted(reached.count, "stored message")}`;
  const scope = hasPacks ? `the ${counted(reached.records, "record")} of ${messages}` : messages;
  const notes = [
    before && !more && !list.querySelector(".marked") && "The job that you chose is no longer stored.",
    wanted && `${reached.matches ? whole.format(reached.matches) : "None"} found in ${scope}.`,
    !wanted && hasPacks && `These are ${scope}.`,
    !wanted && !reached.cursor && (reached.count ? "Nothing older is stored." : "No message is stored."),
    impaired && "This relay may lack messages at present.",
  ];
  say("history-note", notes.filter(Boolean).join(" "));
  await markRetried(signal);
});

/** Brings the open topic up to date. A list that somebody has scrolled, searched or unfolded stays, under a note. */
export const refreshTopic = oneAtATime("newer", async (signal) => {
  const [topic, shown, list] = [opened, newest, at("history")];
  if (!topic) return;
  if (at("senders").open) showSenders();
  await markRetried(signal);
  if (shown === undefined) return say("newer", "");
  const { messages: [last] } = await get("v1/history", { ...topic, limit: 1 }, signal);
  if (topic !== opened || shown !== newest) return;
  if ((last?.contentId ?? "") === shown) return say("newer", "");
  const isInUse = at("find").value.trim() || list.scrollTop || reached.count > PAGE_MESSAGES || list.matches(":hover") || list.querySelector("[open]") || !getSelection().isCollapsed;
  if (isInUse) say("newer", "The topic has changed since this was read. Press Newest to see the present.");
  else await showHistory();
});

const showSenders = oneAtATime("senders-note", async (signal) => {
  if (!opened || !at("senders").open) return at("sender-rows").replaceChildren();
  const { topic, namespace } = opened;
  const parent = namespace ?? (await get("v1/topics", { content_topic: topic }, signal)).namespaceId;
  const { heads, nextCursor } = await get("v1/namespaces", { parent, limit: 1000 }, signal, topic ? { "Luxrelay-Topic": encodeURIComponent(topic) } : {});
  const lacks = (head) => Number(head.contiguousSeq < head.latestSeq);
  const lanes = heads.filter((each) => each.messages).sort((a, b) => lacks(b) - lacks(a) || b.latestTimestamp - a.latestTimestamp);
  update(at("sender-rows"), lanes.slice(0, SENDERS_MAX).map((head) => {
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

afterTyping("find", () => showHistory());
at("newest").addEventListener("click", () => showHistory());
at("older").addEventListener("click", async () => {
  await showHistory("", true);
  at(at("older").hidden ? "history" : "older").focus({ preventScroll: true });
});
at("senders").addEventListener("toggle", () => showSenders());
addEventListener("hashchange", openTopic);
