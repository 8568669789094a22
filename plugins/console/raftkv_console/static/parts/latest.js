// Shows the latest changes in a folder: one card per revision, with its writer and an Undo button.

import { batchesOf, findStart } from "../lib/batches.js";
import { readLatest, readRevision, readVersion } from "../lib/changes.js";
import { el, fill } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { isRoutine } from "../lib/jobs.js";
import { lazily } from "../lib/lazy.js";
import { go, href } from "../lib/routes.js";
import { mayWrite, rules } from "../lib/session.js";
import { attempt } from "./outcomes.js";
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

function toneOf(writes) {
  const kinds = new Set(writes.map(kindOf));
  return TONES[kinds.size > 1 ? "changed" : kindOf(writes[0])];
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
  const showOrigin = async () => {
    const version = await readVersion(writes[0].key, revision, signal);
    fill(about, origin(version.revision ? version : writes[0].wanted));
  };
  whenSeen(head, showOrigin, (error) =>
    fill(about, origin(writes[0].wanted), el("span", { class: "muted", title: error.message }, "time unknown")),
  );
  return el("li", { class: toneOf(writes) }, card(null, null, head, outcome, writeRows(writes, SHOWN_KEYS_MAX)));
}

/**
 * Renders one card for the revisions of a large change, with their own `cards` folded into it. `mayBeCut` means that
 * the change may have more revisions on the next page.
 */
function batchCard(batch, cards, { prefix, mayBeCut }, signal) {
  const outcome = el("div", { class: "outcome" });
  const writes = batch.flatMap(([, each]) => each);
  const showEarlierFolder = () =>
    attempt(outcome, async () => {
      const { revision, folder } = await findStart(prefix, batch, signal);
      go(href("history", { prefix: folder.startsWith(prefix) ? folder : prefix, revision }));
    });
  const mayRestore = writes.some(({ key }) => mayWrite(key));
  const head = el(
    "div",
    { class: "card-head" },
    el("h2", {}, `Revisions ${batch.at(-1)[0]} to ${batch[0][0]}`),
    muted(`${mayBeCut ? "at least " : ""}${count(writes.length, "key")}, probably one change`),
    el("span", { class: "end" }, mayRestore && button("Restore the folder to before it…", showEarlierFolder)),
  );
  const summary = el("summary", {}, `Its ${count(batch.length, "transaction")}`);
  const parts = el("details", {}, summary, el("ol", { class: "timeline padded" }, cards));
  return el(
    "li",
    { class: toneOf(writes) },
    card(null, null, head, outcome, writeRows(writes, SHOWN_KEYS_MAX), parts),
  );
}

export async function latestChanges(prefix, { before, jobs }, signal) {
  const { revisions, older, hidden, oldest } = await readLatest(
    prefix,
    { before: Number(before) || undefined, limit: PAGE_REVISIONS, hides: (write) => !jobs && isRoutine(write) },
    signal,
  );
  const beginning = oldest > 0 && `The history begins after revision ${oldest}. Older changes are only in backups.`;
  if (!revisions.length && !hidden) {
    const text = ["The kept history has no change of these keys. ", beginning];
    return [card(null, null, empty("history", "No changes", text))];
  }
  const whenSeen = lazily(signal);
  const cards = batchesOf(revisions).map((batch) => {
    const parts = batch.map((each) => revisionCard(each, prefix, whenSeen, signal));
    const mayBeCut = older && batch.at(-1) === revisions.at(-1);
    return parts.length === 1 ? parts[0] : batchCard(batch, parts, { prefix, mayBeCut }, signal);
  });
  const withJobs = link(href("history", { prefix, before, jobs: true }), "Show them");
  const end = older
    ? link(href("history", { prefix, before: older, jobs }), "Older changes", "button")
    : beginning && muted(beginning);
  return [
    el("div", {}, hidden > 0 && el("p", {}, muted("The records of scheduled jobs are left out. "), withJobs)),
    el("ol", { class: "timeline" }, cards),
    el("p", {}, end),
  ];
}
