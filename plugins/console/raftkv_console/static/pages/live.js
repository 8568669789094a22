// The Live page: shows changes as they happen. It polls for one page of changes a few times a second at most, which
// bounds its cost however busy the store is. If it falls behind, it skips ahead and reports the gap.
// It names every revision that it leaves out, with a link to the History page.

import { get, nodeUrl, repeat } from "../lib/api.js";
import { field, fromText, shellWord, shown, textOf } from "../lib/bytes.js";
import { newestRevision, oldestRevision, readVersion } from "../lib/changes.js";
import { el, fill, update } from "../lib/dom.js";
import { clock } from "../lib/format.js";
import { lazily } from "../lib/lazy.js";
import { go, href } from "../lib/routes.js";
import { ownFolders } from "../lib/session.js";
import { showPollError } from "../parts/outcomes.js";
import { kindBadge } from "../parts/plan.js";
import { excerpt } from "../parts/value.js";
import {
  button,
  card,
  command,
  empty,
  form,
  heading,
  input,
  labelled,
  link,
  muted,
  submit,
  table,
  tableRow,
} from "../parts/widgets.js";

const INTERVAL_MS = 400;
const WAIT_S = 20;
const PAGE_CHANGES = 100;
const ROWS_MAX = 200;
/** How many pages the feed reads to catch up, before it skips ahead. */
const CATCH_UP_PAGES_MAX = 5;
const TITLES = ["Seen", "Change", "Key", "Value", "Writer", "Revision"];

/** Renders one change. A delete event lacks the user, which is therefore fetched from the key's history. */
function changeRow(change, seen, whenSeen, signal) {
  const key = field(change, "key");
  const isDelete = change.type === "delete";
  const kind = kindBadge(isDelete ? "deleted" : change.version === 1 ? "created" : "changed");
  const cells = [muted(seen), kind, link(href("history", { key }), shown(key), "key"), !isDelete && excerpt(change)];
  const row = tableRow(TITLES, [...cells, change.writer, String(change.revision)]);
  row.dataset.revision = change.revision;
  const writer = row.cells[cells.length];
  if (isDelete) {
    whenSeen(
      row,
      async () => fill(writer, (await readVersion(key, change.revision, signal)).writer),
      (error) => fill(writer, el("span", { class: "muted", title: error.message }, "unknown")),
    );
  }
  return row;
}

/** Renders a row about changes that are not listed. `last` is the newest revision that it concerns. */
function gapRow(last, ...text) {
  return el("tr", { class: "gap", "data-revision": last }, el("td", { colspan: TITLES.length }, text));
}

function revisions(first, last) {
  return first === last ? `revision ${first}` : `revisions ${first} to ${last}`;
}

class Feed {
  rows = el("tbody");
  /** Names the revisions whose rows no longer fit. */
  leftOut = el("p", { class: "left-out" });
  /** The `revision` that the feed is trying to reach, where it began, and how much it has read since. */
  goal = { revision: 0 };

  constructor(prefix, after, pageSignal) {
    Object.assign(this, { prefix, after, first: after + 1, pageSignal, whenSeen: lazily(pageSignal) });
  }

  historyLink(last) {
    return link(href("history", { prefix: this.prefix, before: last + 1 }), "See them in History");
  }

  add(rows) {
    this.rows.prepend(...rows.reverse());
    const surplus = [...this.rows.children].slice(ROWS_MAX);
    if (!surplus.length) return;
    for (const row of surplus) row.remove();
    const last = Number(surplus[0].dataset.revision);
    const text = `Only the last ${ROWS_MAX} rows are kept, so changes of ${revisions(this.first, last)} are left out. `;
    update(this.leftOut, text, this.historyLink(last));
  }

  skipTo(revision, ...why) {
    this.add([gapRow(revision, `Skipped ${revisions(this.after + 1, revision)}: `, why)]);
    this.after = revision;
    this.goal = { revision };
  }

  /** Starts over on a store that was replaced by one with lower revisions. */
  async restart(signal) {
    this.after = await newestRevision(this.prefix, signal);
    this.first = this.after + 1;
    this.goal = { revision: 0 };
    fill(this.leftOut);
    fill(this.rows, gapRow(this.first, `The store was replaced. Its changes up to ${this.after} are not listed.`));
  }

  async step(signal) {
    const { prefix, after } = this;
    let page;
    try {
      page = await get("/v1/changes", { prefix, after, limit: PAGE_CHANGES, wait_s: WAIT_S }, signal);
    } catch (error) {
      if (error.code === "future_revision") return this.restart(signal);
      if (error.code !== "compacted") throw error;
      return this.skipTo(await oldestRevision(prefix, signal), "the history no longer has them.");
    }
    const seen = clock(new Date());
    // One revision can have more changes than fit. The single surplus row makes `add` report them.
    const listed = page.changes.slice(-ROWS_MAX - 1);
    this.add(listed.map((change) => changeRow(change, seen, this.whenSeen, this.pageSignal)));
    this.after = page.revision;
    if (page.changes.length) await this.keepUp(page.changes.length, signal);
  }

  /** Skips ahead if the feed stays behind, but stops early enough to list the newest changes. */
  async keepUp(changeCount, signal) {
    const { goal } = this;
    if (this.after >= goal.revision) {
      this.goal = { revision: await newestRevision(this.prefix, signal), from: this.after, pages: 0, changes: 0 };
      return;
    }
    goal.pages++;
    goal.changes += changeCount;
    if (goal.pages < CATCH_UP_PAGES_MAX) return;

    const revisionsPerChange = (this.after - goal.from) / goal.changes;
    const last = (await newestRevision(this.prefix, signal)) - Math.ceil(PAGE_CHANGES * revisionsPerChange);
    if (last > this.after)
      this.skipTo(last, "there are more changes than this page can list. ", this.historyLink(last));
  }
}

function prefixForm(prefix) {
  const text = textOf(prefix) ?? shown(prefix);
  const entry = input({ value: text, class: "key", placeholder: "all keys" });
  const folders = ownFolders().filter(Boolean);
  return form(
    { class: "stack" },
    () => go(href("live", { prefix: entry.value === text ? prefix : fromText(entry.value) })),
    el("div", { class: "fields" }, labelled("Keys that begin with", entry, "wide"), submit("Filter")),
    folders.length > 1 &&
      el(
        "div",
        { class: "actions" },
        folders.map((each) => link(href("live", { prefix: each }), shown(each), "button chip")),
      ),
  );
}

export async function livePage(root, { prefix = ownFolders()[0] ?? "" }, signal) {
  root.append(heading("Live", { below: "Changes as they come, newest first." }), prefixForm(prefix));
  const feed = new Feed(prefix, await newestRevision(prefix, signal), signal);
  const [problem, state] = [el("div"), el("span", { class: "live-state", role: "status" })];
  const waiting = empty(
    "live",
    "Waiting for changes",
    "They appear here as soon as somebody writes a key",
    prefix && " with this prefix",
    ".",
  );
  const body = el("div", { class: "ages" }, waiting);
  const toggle = button("Pause", () => setRunning(!running));
  let running = null;

  function report(error) {
    showPollError(problem, error);
    if (waiting.isConnected && feed.rows.firstChild) fill(body, feed.leftOut, table(TITLES, feed.rows, "changes"));
  }

  function setRunning(runs) {
    running?.abort();
    running = runs ? new AbortController() : null;
    fill(toggle, runs ? "Pause" : "Resume");
    fill(state, el("span", { class: `dot ${runs ? "ok" : ""}` }), runs ? "Watching" : "Paused");
    if (!runs) return;
    const either = AbortSignal.any([signal, running.signal]);
    feed.goal = { revision: 0 };
    repeat(() => feed.step(either), INTERVAL_MS, either, report);
  }

  const words = [
    "raftkv watch --url",
    shellWord(fromText(nodeUrl)),
    prefix.startsWith("-") && "--",
    shellWord(prefix),
  ];
  const head = el("div", { class: "card-head" }, state, command(words.filter(Boolean).join(" ")), toggle);
  root.append(problem, card(null, null, head, body));
  setRunning(true);
}
