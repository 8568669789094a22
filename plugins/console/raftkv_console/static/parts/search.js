// Searches a folder and its subfolders page by page. The search shows its progress, and can be stopped and resumed.

import { get, paced } from "../lib/api.js";
import { field, shown, textOf } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { count, number } from "../lib/format.js";
import { href } from "../lib/routes.js";
import { readableParts } from "../lib/session.js";
import { countKeys, entriesTable, keyRow } from "./folder.js";
import { load } from "./outcomes.js";
import { button, card, empty, marked } from "./widgets.js";

const MATCHES_PER_RUN = 200;

class Search {
  searched = 0;
  found = 0;
  total = null;
  /** The AbortController of the running search; null while it is stopped. */
  running = null;
  table = entriesTable([]);
  results = el("div");
  problem = el("div");
  progress = el("progress", { "aria-label": "Keys searched" });
  figures = el("span", { class: "muted" });
  state = el("span", { role: "status" });
  toggle = button("Stop", () => void (this.running ? this.running.abort() : this.run()));

  constructor(prefix, wanted, inValues, signal) {
    Object.assign(this, { prefix, wanted, inValues, signal, parts: readableParts(prefix) });
    this.table.classList.toggle("names", !inValues);
  }

  add(key, row) {
    const name = shown(key.slice(this.prefix.lastIndexOf("/") + 1));
    if (!this.found++) fill(this.results, this.table);
    const inValue = this.inValues ? (textOf(this.wanted) ?? "") : "";
    this.table.tBodies[0].append(keyRow(href("key", { key }), marked(name, shown(this.wanted)), row, inValue));
  }

  async step(signal) {
    const [part] = this.parts;
    if (!part.isPrefix) {
      const [row] = (await get("/v1/kv", { start: part.start, end: `${part.start}\0` }, signal)).rows;
      const texts = row ? [part.start.slice(this.prefix.length), this.inValues ? field(row, "value") : ""] : [];
      const wanted = shown(this.wanted).toLowerCase();
      if (texts.some((text) => shown(text).toLowerCase().includes(wanted))) this.add(part.start, row);
      this.searched += Number(row !== undefined);
      this.parts.shift();
      return;
    }
    const parameters = { prefix: part.start, folder: this.prefix, contains: this.wanted, after: part.after };
    const answer = await get("/v1/search", { ...parameters, values: this.inValues }, signal);
    for (const row of answer.rows) this.add(field(row, "key"), row);
    this.searched += answer.searched;
    if (answer.next) part.after = field(answer, "after");
    else this.parts.shift();
    if (answer.next && this.counting === undefined) this.counting = this.countAll();
    this.draw();
  }

  /** Counts the keys to search, for the progress bar. If that fails, the search continues without a total. */
  async countAll() {
    const folders = readableParts(this.prefix).filter((part) => part.isPrefix);
    const counts = folders.map((part) => countKeys(part.start, undefined, this.signal));
    this.total = await Promise.all(counts).then(
      (each) => each.reduce((sum, one) => sum + one),
      () => null,
    );
    this.draw();
  }

  run() {
    return load(this.problem, () => this.searchOn(), this.signal);
  }

  async searchOn() {
    // The retry after an outage may find that the user has already resumed the search.
    if (this.running) return;
    this.running = new AbortController();
    const signal = AbortSignal.any([this.signal, this.running.signal]);
    const enough = this.found + MATCHES_PER_RUN;
    this.draw();
    try {
      while (this.parts.length && this.found < enough) await paced(() => this.step(signal), 0, signal);
    } finally {
      this.running = null;
      this.draw();
    }
  }

  draw() {
    const isDone = !this.parts.length;
    const matches = count(this.found, "match", "matches");
    const state = isDone ? matches : this.running ? "Searching…" : `Stopped at ${matches}`;
    if (this.state.textContent !== state) fill(this.state, state);
    const ofAll = this.total === null || isDone ? "" : ` of ${number(this.total)}`;
    fill(this.figures, `${number(this.searched)}${ofAll} ${this.searched === 1 ? "key" : "keys"} searched`);
    fill(this.toggle, this.running ? "Stop" : "Search on");
    this.toggle.hidden = isDone;
    this.progress.hidden = isDone;
    if (this.total) this.progress.value = this.searched / this.total;
    if (isDone && !this.found) {
      fill(
        this.results,
        empty(
          "search",
          "No key matches",
          !this.inValues && "The search looked at the names of keys, not at their values.",
        ),
      );
    }
  }
}

export function searchCard(prefix, wanted, inValues, signal) {
  const search = new Search(prefix, wanted, inValues, signal);
  search.run();
  const bar = el(
    "div",
    { class: "card-head search-state" },
    search.state,
    search.figures,
    search.progress,
    search.toggle,
  );
  return [search.problem, card(null, null, bar, search.results)];
}
