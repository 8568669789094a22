// Starts the console: signs in, and shows the page that the URL names.
//
// A page is a function `(root, parameters, signal)`. It fills `root`, and stops its work when `signal` aborts.

import { ApiError, events } from "./lib/api.js";
import { watchConnection } from "./lib/connection.js";
import { el, fill } from "./lib/dom.js";
import { currentRoute, href } from "./lib/routes.js";
import { hasToken, identify, me, signOut } from "./lib/session.js";
import { clusterPage } from "./pages/cluster.js";
import { editPage } from "./pages/edit.js";
import { folderPage } from "./pages/folder.js";
import { historyPage } from "./pages/history.js";
import { keyPage } from "./pages/key.js";
import { keysPage } from "./pages/keys.js";
import { livePage } from "./pages/live.js";
import { locksPage } from "./pages/locks.js";
import { signInPage } from "./pages/sign-in.js";
import { usagePage } from "./pages/usage.js";
import { icon } from "./parts/icons.js";
import { button, empty, failure, heading, link, loading } from "./parts/widgets.js";

const SECTIONS = {
  cluster: "Cluster",
  keys: "Keys",
  history: "History",
  live: "Live",
  locks: "Locks",
  usage: "Usage",
};
const PAGES = new Map([
  ["cluster", [clusterPage, "cluster"]],
  ["keys", [keysPage, "keys"]],
  ["key", [keyPage, "keys"]],
  ["edit", [editPage, "keys"]],
  ["folder", [folderPage, "keys"]],
  ["history", [historyPage, "history"]],
  ["live", [livePage, "live"]],
  ["locks", [locksPage, "locks"]],
  ["usage", [usagePage, "usage"]],
]);

const main = document.getElementById("main");
let shown = new AbortController();
let hasFailed = false;

function missingPage(root) {
  root.append(
    heading("No such page"),
    empty("search", "The console has no such page", link(href("keys"), "See the keys")),
  );
}

function drawFrame(section) {
  document.body.classList.toggle("signed-in", me !== null);
  const entries = Object.entries(me ? SECTIONS : {}).map(([name, title]) =>
    el("a", { href: href(name), "aria-current": name === section && "page" }, icon(name), title),
  );
  fill(document.getElementById("navigation"), entries);
  fill(
    document.getElementById("account"),
    me?.name && el("span", { class: "name" }, icon("user"), me.name),
    me && hasToken() && button("Sign out", signOut, "quiet"),
  );
}

function clearPage() {
  shown.abort();
  shown = new AbortController();
  hasFailed = false;
  const root = el("div", { class: "page" });
  fill(main, root, loading());
  return [root, shown.signal];
}

/**
 * Renders the page for the current URL. With `movesFocus`, focuses its heading, unless the page has already focused
 * one of its own elements.
 */
async function show(movesFocus) {
  const [root, signal] = clearPage();
  const { name, parameters } = currentRoute();
  const [page, section] = PAGES.get(name || "cluster") ?? [missingPage];
  try {
    if (!me) await identify(signal);
    drawFrame(section);
    await page(root, parameters, signal);
  } catch (error) {
    if (signal.aborted) return;
    hasFailed = error instanceof ApiError && error.retryable;
    if (!root.querySelector("h1")) root.append(heading(SECTIONS[section] ?? "RaftKV"));
    root.append(failure(error, () => show(true)));
  }
  if (signal.aborted) return;
  root.nextSibling.remove();
  document.title = `${root.querySelector("h1").textContent} · RaftKV`;
  if (movesFocus && !root.contains(document.activeElement)) root.querySelector("h1").focus();
}

events.addEventListener("unauthorized", ({ detail }) => {
  const [root] = clearPage();
  root.nextSibling.remove();
  drawFrame();
  document.title = "Sign in · RaftKV";
  signInPage(root, detail, () => show(true));
});
events.addEventListener("reconnected", () => hasFailed && show(false));
addEventListener("hashchange", () => show(true));
document.getElementById("skip").addEventListener("click", () => main.focus());

show(false);
watchConnection();
