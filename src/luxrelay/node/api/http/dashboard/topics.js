// The list of topics: those that were written last, or those that a search finds.

import { afterTyping, get, oneAtATime } from "./api.js";
import { ago, at, counted, make, period, say, share, topicLink, update, whole } from "./dom.js";

const FOUND_MAX = 50;

/** The list without a search: the latest state's, or with a limited token undefined. */
let recent;
/** The topics in the table. */
let listed = [];

const idOf = (topic) => topic.id ?? topic.namespaceId;

function showList(topics, now) {
  listed = topics;
  update(at("topic-rows"), topics.map((each) => {
    const name = make("td", "name", topicLink(each.topic, idOf(each)));
    if (each.missing) name.append(make("small", "warn", `${whole.format(each.missing)} missing`));
    const count = make("td", "n", whole.format(each.messages) + (each.more ? "+" : ""));
    // A limited token learns neither.
    const bounds = each.ttlMs ? [period(each.ttlMs), make("small", "", `${share(each.usedBytes, each.quotaBytes)} of quota`)] : [];
    return make("tr", "", name, count, make("td", "n", ago(each.lastTimestamp, now)), make("td", "n", ...bounds));
  }));
  at("topic-table").hidden = !topics.length;
}

export function showRecentTopics(state, mayReorder = false) {
  recent = state;
  if (at("search").value.trim()) return;
  // A list that is sorted by activity must keep its order while somebody chooses from it.
  const isHeld = !mayReorder && at("topic-rows").matches(":hover, :focus-within");
  const fresh = new Map(state.topics.map((each) => [idOf(each), each]));
  const kept = isHeld ? listed.filter((each) => fresh.has(idOf(each))) : [];
  showList([...new Set([...kept.map((each) => fresh.get(idOf(each))), ...state.topics])], state.ms);
  const { topicsTotal: total, topics: { length: shown } } = state;
  say("topics-note", !total ? "None yet." : total > shown ? `${shown} of ${counted(total, "topic")}. Search to find the others.` : "");
}

let isSearching = false;

export const searchTopics = oneAtATime("topics-note", async (signal, isRefresh = false) => {
  const contains = at("search").value.trim(), found = [];
  isSearching = Boolean(contains || !recent);
  if (!isSearching) return showRecentTopics(recent, !isRefresh);
  if (!isRefresh) say("topics-note", "Searching…");
  let cursor = "";
  try {
    do {
      const page = await get("v1/directory", { contains, cursor, limit: FOUND_MAX - found.length }, signal);
      found.push(...page.topics);
      cursor = page.nextCursor;
      if (!isRefresh) showList([...found], Date.now());
    } while (cursor && found.length < FOUND_MAX);
  } finally {
    if (!signal.aborted) isSearching = false;
  }
  showList(found, Date.now());
  say("topics-note", cursor ? `The first ${FOUND_MAX}. Type more to narrow them down.` : found.length ? `${counted(found.length, "topic")} found.` : "No topic's name contains that.");
});

/** Reads the counts of the topics that were found again. */
export const refreshTopics = () => isSearching || searchTopics(true);

afterTyping("search", () => searchTopics());
