// One topic, with its history and its senders.

import { afterTyping, get, oneAtATime } from "./api.js";
import { ago, at, counted, dated, make, numberCell, placeOf, say, short, swatch, update, visible, whole } from "./dom.js";
import { contains, labelNodes, patternOf, payloadNodes } from "./records.js";
import { openSettings } from "./settings.js";
import { openTable, showTable } from "./table.js";

const PAGE_MESSAGES = 50;
const SEARCH_PAGE_MESSAGES = 500;
/** One step of a search through history ends at any of these; the user can go on. */
const SEARCHED_MAX = 20_000, SEARCHED_BYTES_MAX = 64 * 2 ** 20;
const SHOWN_MAX = 500;
const SENDERS_MAX = 100;
/** A record's cursor is that of its pack, and four digits for its index. */
const CURSOR_CHARS = 136;

/** The open topic: `topic` or `namespace`, as the API takes it. */
let opened;
/** The cursor of the message that a link has pointed at. */
let marked = "";
/** How many messages were looked at and have matched; `unread` has the next ones, and the relay's pages go on at `cursor`. */
let reached = { cursor: "", unread: [], count: 0, matches: 0 };
/** The content id of the newest message when the history was read from its top; undefined while it is being read. */
let newest;
/** The addresses of the lanes in that history. */
const senders = new Map();

/** Returns the records of a page, the oldest first, each with its `message`. */
const entriesOf = ({ messages }) => messages.flatMap((message) => message.records.map((record) => ({ ...record, message }))).reverse();

/** A page holds what is below its cursor, so this is the cursor of the page that begins with a message. */
const above = (cursor) => (BigInt("0x" + cursor) + 1n).toString(16).padStart(cursor.length, "0");

/** Marks the dead letters that `luxrelay group retry` has put back, or `skip` has given up. */
async function markRetried(signal) {
  const labels = at("history").querySelectorAll(".letter");
  if (!labels.length || !opened.topic) return;
  const { retried } = await get("v1/retries", { topic: opened.topic }, signal);
  for (const label of labels) {
    const { lane, seq, timestamp } = label.dataset;
    const isRetried = retried.some(({ namespaceId, first, last, newestMs }) => namespaceId === lane && first <= seq && seq <= last && timestamp <= newestMs);
    label.classList.toggle("retried", isRetried);
    label.firstElementChild.textContent = isRetried ? "Retried or skipped. " : "";
  }
}

/** A search finds a part of the payload or of what is shown beside it, or a whole address or id. */
function matches(entry, typed, wanted) {
  return contains(entry, wanted) || [entry.message.sender, entry.message.contentId, entry.id].includes(typed);
}

function historyRow(entry, wanted) {
  const { message: { namespaceId, seq, timestamp, sender }, id, cursor, index } = entry;
  const by = make("span", "by", `${short(sender)} · ${placeOf(seq, index)}`);
  by.title = `sender ${sender}\ncontent id ${id}`;
  const time = make("time", "", dated.format(timestamp));
  time.dateTime = new Date(timestamp).toISOString();
  const row = make("li", "", swatch(sender), by, time);
  if (marked && cursor.startsWith(marked)) {
    row.className = "marked";
    row.append(make("p", "label", "The job that you chose"));
  }
  row.append(...labelNodes(entry), ...payloadNodes(entry, wanted));
  if (entry.letter) Object.assign(row.querySelector(".letter").dataset, { lane: namespaceId, seq, timestamp });
  return row;
}

/** Shows the messages below a cursor that contain the text to find; `more` adds them to those that are shown. */
const showHistory = oneAtATime("history-note", async (signal, before = "", more = false) => {
  if (!opened) return;
  const list = at("history"), text = at("find").value.trim();
  const wanted = patternOf(text);
  if (!more) {
    list.replaceChildren();
    reached = { cursor: before, unread: [], count: 0, matches: 0 };
    newest = undefined;
    say("newer", "");
  }
  at("older").hidden = true;
  say("history-note", "Reading…");
  let [found, read, readBytes, impaired] = [0, 0, 0, false];
  const hasMore = () => Boolean(reached.cursor || reached.unread.length);
  do {
    if (!reached.unread.length) {
      const page = await get("dashboard/history", { ...opened, before: reached.cursor, limit: wanted ? SEARCH_PAGE_MESSAGES : PAGE_MESSAGES }, signal);
      [reached.cursor, impaired] = [page.nextCursor, impaired || Boolean(page.impaired?.history)];
      at("encrypted").hidden = !page.isEncrypted;
      if (!before && !more) newest ??= page.messages[0]?.contentId ?? "";
      // The chosen job may be inside a pack.
      reached.unread = entriesOf(page).filter(({ cursor }) => !before || cursor.slice(0, marked.length) <= marked);
      readBytes += reached.unread.reduce((sum, { bytes }) => sum + bytes, 0);
    }
    for (let entry; found < PAGE_MESSAGES && (entry = reached.unread.pop());) {
      read += 1;
      if (!entry.isErased) reached.count += 1;
      if (wanted && (entry.isErased || !matches(entry, text, wanted))) continue;
      found += 1;
      reached.matches += 1;
      senders.set(entry.message.namespaceId, entry.message.sender);
      list.append(historyRow(entry, wanted));
      if (list.children.length > SHOWN_MAX) list.firstElementChild.remove();
    }
    if (wanted) say("history-note", `Searching… ${counted(reached.count, "message")} so far.`);
  } while (reached.cursor && found < PAGE_MESSAGES && read < SEARCHED_MAX && readBytes < SEARCHED_BYTES_MAX);
  at("older").hidden = !hasMore();
  say("older", wanted ? "Search older messages" : "Older messages");
  const scope = `${hasMore() ? "the last" : "all"} ${counted(reached.count, "stored message")}`;
  const notes = [
    before && !more && !list.querySelector(".marked") && "The job that you chose is no longer stored.",
    wanted && `${reached.matches ? whole.format(reached.matches) : "None"} found in ${scope}.`,
    !wanted && !hasMore() && (reached.count ? "Nothing older is stored." : "No message is stored."),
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
  showTable();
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
  marked = /^[0-9a-f]{136}([0-9a-f]{4})?$/.test(values.get("at")) ? values.get("at") : "";
  at("topic").hidden = !opened;
  at("live").hidden = Boolean(opened);
  at("encrypted").hidden = true;
  at("find").value = "";
  at("senders").open = false;
  senders.clear();
  openTable(opened);
  openSettings(opened?.topic);
  showHistory(marked && above(marked.slice(0, CURSOR_CHARS)));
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
// A link to the present address causes no `hashchange`, but the user may have left its job since.
addEventListener("click", ({ target }) => { if (opened && target.closest("a")?.href === location.href) openTopic(); });
