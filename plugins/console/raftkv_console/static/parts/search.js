// Searches below a folder, step by step. It shows how far it is, and can be stopped and continued.

import { get, paced } from "../lib/api.js";
import { field, shown, textOf } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { count, number } from "../lib/format.js";
import { href } from "../lib/routes.js";
import { readableParts } from "../lib/session.js";
import { countKeys, keyRow, TITLES } from "./folder.js";
import { attempt, button, card, empty, table } from "./widgets.js";

const MATCHES_PER_RUN = 200;

function marked(name, wanted) {
  const at = name.toLowerCase().indexOf(wanted.toLowerCase());
  if (at < 0) return name;
  return [name.slice(0, at), el("mark", {}, name.slice(at, at + wanted.length)), name.slice(at + wanted.length)];
}

class Search {
  searched = 0;
  found = 0;
  total = null;
  /** Ends the current run; null between runs. */
  running = null;
  rows = el("tbody");
  results = el("div");
  problem = el("div");
  progress = el("progress", { "aria-label": "Keys searched" });
  figures = el("span", { class: "muted" });
  state = el("span", { role: "status" });
  toggle = button("Stop", () => void (this.running ? this.running.abort() : this.run()));

  constructor(prefix, wanted, signal) {
    Object.assign(this, { prefix, wanted, signal, parts: readableParts(prefix) });
  }

  add(key, row) {
    const name = shown(key.slice(this.prefix.lastIndexOf("/") + 1));
    if (!this.found++) fill(this.results, table(TITLES, this.rows, "entries"));
    this.rows.append(keyRow(href("key", { key }), marked(name, shown(this.wanted)), row));
  }

  async step(signal) {
    const [part] = this.parts;
    if (!part.isPrefix) {
      const name = textOf(part.start.slice(this.prefix.length)) ?? "";
      if (name.toLowerCase().includes(shown(this.wanted).toLowerCase())) this.add(part.start);
      this.parts.shift();
      return;
    }
    const parameters = { prefix: part.start, folder: this.prefix, contains: this.wanted, after: part.after };
    const answer = await get("/v1/search", parameters, signal);
    for (const row of answer.rows) this.add(field(row, "key"), row);
    this.searched += answer.searched;
    if (answer.next) part.after = field(answer, "after");
    else this.parts.shift();
    if (answer.next && this.counting === undefined) this.counting = this.countAll();
    this.draw();
  }

  /** Without the total, the search still shows how many keys it has seen. */
  async countAll() {
    const folders = readableParts(this.prefix).filter((part) => part.isPrefix);
    const counts = folders.map((part) => countKeys(part.start, undefined, this.signal));
    this.total = await Promise.all(counts).then(
      (each) => each.reduce((sum, one) => sum + one),
      () => null,
    );
    this.draw();
  }

  async run() {
    this.running = new AbortController();
    const signal = AbortSignal.any([this.signal, this.running.signal]);
    const enough = this.found + MATCHES_PER_RUN;
    this.draw();
    await attempt(this.problem, async () => {
      while (this.parts.length && this.found < enough) await paced(() => this.step(signal), 0, signal);
    });
    this.running = null;
    this.draw();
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
        empty("search", "No key matches", "The search looks at the names of keys, not at their values."),
      );
    }
  }
}

export function searchCard(prefix, wanted, signal) {
  const search = new Search(prefix, wanted, signal);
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
