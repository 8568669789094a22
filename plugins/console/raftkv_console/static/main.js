// Starts the console: signs in, and shows the page that the URL names.
//
// A page is a function `(root, parameters, signal)`. It fills `root`, and stops its work when `signal` aborts.

import { afterOutage, events } from "./lib/api.js";
import { watchConnection } from "./lib/connection.js";
import { el, fill } from "./lib/dom.js";
import { currentRoute, go, href, takeResult } from "./lib/routes.js";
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
import { announce, failure } from "./parts/outcomes.js";
import { button, empty, heading, link, loading } from "./parts/widgets.js";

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
/** The user who was signed in last. Their page may show a key that the next user may not read. */
let lastUser = null;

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
    me?.name && el("span", { class: "name" }, icon("user"), el("span", { title: me.name }, me.name)),
    me && hasToken() && button("Sign out", signOut, "quiet"),
  );
}

function clearPage() {
  shown.abort();
  shown = new AbortController();
  const root = el("div", { class: "page" });
  fill(main, root, loading());
  return [root, shown.signal];
}

/**
 * Renders the page for the current URL. With `movesFocus`, focuses its heading, unless the page has already focused
 * one of its own elements. `result` reports the action that led to this page, and gets the focus instead.
 */
async function show(movesFocus, result = takeResult()) {
  const [root, signal] = clearPage();
  const { name, parameters } = currentRoute();
  const [page, section] = PAGES.get(name || "cluster") ?? [missingPage];
  try {
    if (!me) await identify(signal);
    const isAnotherUser = lastUser !== null && lastUser !== me.name;
    lastUser = me.name;
    if (isAnotherUser) return go(href("cluster"));
    drawFrame(section);
    await page(root, parameters, signal);
  } catch (error) {
    if (signal.aborted) return;
    afterOutage(error, () => show(false, result), signal);
    if (!root.querySelector("h1")) root.append(heading(SECTIONS[section] ?? "RaftKV"));
    root.append(failure(error, () => show(true)));
  }
  if (signal.aborted) return;
  root.nextSibling.remove();
  document.title = `${root.querySelector("h1").textContent} · RaftKV`;
  if (result) {
    root.querySelector(".heading").after(result);
    announce(result);
  } else if (movesFocus && !root.contains(document.activeElement)) root.querySelector("h1").focus();
}

events.addEventListener("unauthorized", ({ detail }) => {
  const [root] = clearPage();
  root.nextSibling.remove();
  drawFrame();
  document.title = "Sign in · RaftKV";
  signInPage(root, detail, () => show(true));
});
events.addEventListener("permissions", () => show(false));
addEventListener("hashchange", () => show(true));
document.getElementById("skip").addEventListener("click", () => main.focus());

show(false);
watchConnection();
