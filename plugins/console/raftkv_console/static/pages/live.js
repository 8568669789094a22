// The Live page: shows changes as they happen. It polls for one page of changes a few times a second at most, which
// bounds its cost however busy the store is. If it falls behind, it skips ahead and reports the gap.

import { get, nodeUrl, repeat } from "../lib/api.js";
import { field, fromText, shellWord, shown, textOf } from "../lib/bytes.js";
import { newestRevision, readVersion } from "../lib/changes.js";
import { el, fill } from "../lib/dom.js";
import { clock, count } from "../lib/format.js";
import { lazily } from "../lib/lazy.js";
import { go, href } from "../lib/routes.js";
import { ownFolders } from "../lib/session.js";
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
  showFailure,
  submit,
  table,
  tableRow,
} from "../parts/widgets.js";

const INTERVAL_MS = 400;
const WAIT_S = 20;
const PAGE_CHANGES = 100;
const ROWS_MAX = 200;
const BEHIND_MS_MAX = 2000;
const TITLES = ["Seen", "Change", "Key", "Value", "Writer", "Revision"];

/** Renders one change. A delete event lacks the user, which is therefore fetched from the key's history. */
function changeRow(change, seen, whenSeen, signal) {
  const key = field(change, "key");
  const isDelete = change.type === "delete";
  const kind = kindBadge(isDelete ? "deleted" : change.version === 1 ? "created" : "changed");
  const cells = [muted(seen), kind, link(href("history", { key }), shown(key), "key"), !isDelete && excerpt(change)];
  const row = tableRow(TITLES, [...cells, change.writer, String(change.revision)]);
  const writer = row.cells[cells.length];
  if (isDelete) {
    whenSeen(row, () =>
      readVersion(key, change.revision, signal).then(
        (version) => fill(writer, version.writer),
        (error) => fill(writer, el("span", { class: "muted", title: error.message }, "unknown")),
      ),
    );
  }
  return row;
}

class Feed {
  rows = el("tbody");
  /** The store's newest `revision` as sampled at `time`. The feed skips ahead if it takes too long to reach it. */
  goal = { revision: 0 };

  constructor(prefix, after, pageSignal) {
    Object.assign(this, { prefix, after, pageSignal, whenSeen: lazily(pageSignal) });
  }

  add(rows) {
    this.rows.prepend(...rows.reverse());
    while (this.rows.childElementCount > ROWS_MAX) this.rows.lastChild.remove();
  }

  skipTo(revision, why) {
    const text = `Skipped revisions ${this.after + 1} to ${revision}: ${why}. raftkv watch shows every change.`;
    this.add([el("tr", { class: "gap" }, el("td", { colspan: TITLES.length }, text))]);
    this.after = revision;
    this.goal = { revision };
  }

  async step(signal) {
    const { prefix, after } = this;
    let page;
    try {
      page = await get("/v1/changes", { prefix, after, limit: PAGE_CHANGES, wait_s: WAIT_S }, signal);
    } catch (error) {
      if (error.code !== "compacted" && error.code !== "future_revision") throw error;
      this.skipTo(await newestRevision(prefix, signal), "the history does not have them");
      return;
    }
    const seen = clock(new Date());
    const hidden = page.changes.length - ROWS_MAX + 1;
    if (hidden > 0)
      this.add([
        el(
          "tr",
          { class: "gap" },
          el("td", { colspan: TITLES.length }, `${count(hidden, "more change")} not shown.`),
        ),
      ]);
    this.add(
      page.changes.slice(1 - ROWS_MAX).map((change) => changeRow(change, seen, this.whenSeen, this.pageSignal)),
    );
    this.after = page.revision;
    if (page.changes.length) await this.keepUp(signal);
  }

  async keepUp(signal) {
    if (this.after >= this.goal.revision) {
      this.goal = { revision: await newestRevision(this.prefix, signal), time: performance.now() };
    } else if (performance.now() - this.goal.time > BEHIND_MS_MAX) {
      this.skipTo(await newestRevision(this.prefix, signal), "they come faster than this page shows them");
    }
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
    showFailure(problem, error);
    if (waiting.isConnected && feed.rows.firstChild) fill(body, table(TITLES, feed.rows, "changes"));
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
