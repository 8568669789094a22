// Shows the latest changes in a folder: one card per revision, with its writer and an Undo button.

import { readLatest, readRevision, readVersion } from "../lib/changes.js";
import { el, fill } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { isRoutine } from "../lib/jobs.js";
import { lazily } from "../lib/lazy.js";
import { go, href } from "../lib/routes.js";
import { mayWrite, rules } from "../lib/session.js";
import { kindOf, TONES, undo, writeRows } from "./plan.js";
import { badge, button, card, empty, link, muted, when } from "./widgets.js";

const PAGE_REVISIONS = 20;
const SHOWN_KEYS_MAX = 5;

/**
 * Fetches a revision's writes to all keys that the user may write, not only those in the displayed folder. A rename
 * may span two folders, and undoing only one half would lose the keys.
 */
function wholeChange(revision, signal) {
  const ranges = rules("write").map(({ start, isPrefix }) =>
    isPrefix ? { prefix: start } : { start, end: `${start}\0` },
  );
  return readRevision(revision, ranges, signal);
}

function origin({ writer, time }) {
  return [writer && el("span", {}, "by ", el("strong", {}, writer)), time && when(time)];
}

function revisionCard([revision, writes], prefix, whenSeen, signal) {
  const [about, outcome] = [
    el("span", { class: "actions" }, origin(writes[0].wanted)),
    el("div", { class: "outcome" }),
  ];
  const free = writes.filter(({ seen, wanted }) => !seen.lease && !wanted.lease);
  const takeBack = () => undo(outcome, wholeChange(revision, signal), () => go(href("history", { prefix })));
  const head = el(
    "div",
    { class: "card-head" },
    el("h2", {}, `Revision ${revision}`),
    about,
    el(
      "span",
      { class: "end" },
      writes.length > 1
        ? muted(count(writes.length, "key"))
        : link(href("history", { key: writes[0].key }), "Versions"),
      !free.length && badge("leased"),
      free.some(({ key }) => mayWrite(key)) && button("Undo", takeBack, "", `Undo revision ${revision}`),
    ),
  );
  whenSeen(head, () =>
    readVersion(writes[0].key, revision, signal).then(
      (version) => version.revision && fill(about, origin(version)),
      (error) => about.append(el("span", { class: "muted", title: error.message }, "time unknown")),
    ),
  );
  const kinds = new Set(writes.map(kindOf));
  const tone = TONES[kinds.size > 1 ? "changed" : kindOf(writes[0])];
  return el("li", { class: tone }, card(null, null, head, outcome, writeRows(writes, SHOWN_KEYS_MAX)));
}

export async function latestChanges(prefix, { before, jobs }, signal) {
  const { revisions, older, hidden } = await readLatest(
    prefix,
    { before: Number(before) || undefined, limit: PAGE_REVISIONS, hides: (write) => !jobs && isRoutine(write) },
    signal,
  );
  if (!revisions.length && !hidden) {
    return [card(null, null, empty("history", "No changes", "The kept history has no change of these keys."))];
  }
  const whenSeen = lazily(signal);
  const cards = revisions.map((each) => revisionCard(each, prefix, whenSeen, signal));
  const withJobs = link(href("history", { prefix, before, jobs: true }), "Show them");
  return [
    el("div", {}, hidden > 0 && el("p", {}, muted("The records of scheduled jobs are left out. "), withJobs)),
    el("ol", { class: "timeline" }, cards),
    el("p", {}, older && link(href("history", { prefix, before: older, jobs }), "Older changes", "button")),
  ];
}
