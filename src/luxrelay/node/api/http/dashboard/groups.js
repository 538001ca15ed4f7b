// The consumer groups: how far each is behind, and which job holds it up.

import { at, counted, make, numberCell, say, span, topicLink, update, whole } from "./dom.js";

/** Returns how a group is doing, and whether that is good, doubtful or bad. */
function condition(group) {
  if (group.owner === "user") return ["An end user's", "idle"];
  if (group.overdue) return ["Job may hang", "bad"];
  if (group.blocked) return ["Blocked", "bad"];
  if (!group.members && group.peerMembers) return ["At a peer", "good"];
  if (!group.members) return ["No members", group.due ? "waiting" : "idle"];
  return [group.lag > group.delayed ? "Working" : "Up to date", "good"];
}

function whereabouts(job, group) {
  if (job.holder !== null) return `held by ${job.holder || "a member"} for ${span(job.heldMs / 1000)}`;
  if (job.attempts) return `waiting after ${counted(job.attempts, "failed attempt")}`;
  return !group.coordinator && !group.members && group.peerMembers ? "a peer's dashboard shows who holds it" : "waiting";
}

function jobCell(group) {
  const { oldest, overdue } = group, cell = make("td", "job");
  // The job that hangs need not be the oldest: an older one may wait for a member.
  for (const job of overdue && overdue.contentId !== oldest?.contentId ? [oldest, overdue] : [oldest]) {
    if (!job) continue;
    const link = topicLink(group.topic, group.topicId, `${span(job.ageMs / 1000)} old`, job.cursor);
    cell.append(make("div", "", link, make("small", "", whereabouts(job, group))));
  }
  if (!cell.children.length) cell.append("–");
  return cell;
}

function deadLetterCell(group) {
  if (!group.deadLettered || !group.deadLetters) return numberCell(group.deadLettered);
  const { openLetters: open, deadLettered: all } = group, bound = open && group.hasUnreadLetters ? "at most " : "";
  const link = topicLink(group.deadLetters, group.deadLettersId, bound + whole.format(open));
  link.setAttribute("aria-label", `${bound}${counted(open, "open dead letter")} of ${group.group}`);
  const cell = make("td", open ? "n warn" : "n", link);
  if (open < all) cell.append(make("small", "", `${whole.format(all - open)} retried or expired`));
  return cell;
}

function groupRow(group) {
  const [text, state] = condition(group), pill = make("span", "pill", text);
  pill.dataset.state = state;
  const name = make("th", "name", make("b", "", group.group), make("small", "", topicLink(group.topic, group.topicId)));
  name.scope = "row";
  const members = numberCell(group.members + group.peerMembers);
  return make("tr", "", name, make("td", "", pill), numberCell(group.lag), jobCell(group), deadLetterCell(group), members, numberCell(group.redelivered), numberCell(group.expired, group.expired));
}

export function showGroups({ groups, groupsTotal }) {
  // Not by lag, or the rows would move under the pointer every second.
  const isBad = (group) => Number(condition(group)[1] === "bad");
  groups.sort((a, b) => isBad(b) - isBad(a) || a.topic.localeCompare(b.topic) || a.group.localeCompare(b.group));
  update(at("group-rows"), groups.map(groupRow));
  at("group-table").hidden = !groups.length;
  const some = groupsTotal > groups.length ? ` These are the ${groups.length} of ${whole.format(groupsTotal)} groups that are furthest behind.` : "";
  say("groups-note", groups.length ? "Lag is the number of stored jobs that are not finished." + some : "None yet. A group appears when its first worker joins.");
}
