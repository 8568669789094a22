// The Keys page: lists a folder, or searches it.

import { fromText, shown, textOf } from "../lib/bytes.js";
import { el } from "../lib/dom.js";
import { go, href } from "../lib/routes.js";
import { folderOf, mayUsePrefix, rules } from "../lib/session.js";
import { folderTable } from "../parts/folder.js";
import { icon } from "../parts/icons.js";
import { searchCard } from "../parts/search.js";
import { card, checkbox, empty, form, input, link, pathHeading, submit } from "../parts/widgets.js";
import { folderActions } from "./folder.js";

/** Returns what to search for in the folder `prefix`. A pasted key may begin with that folder, or end in a space. */
function searchText(prefix, typed) {
  const text = fromText(typed.trim() || typed);
  return text.startsWith(prefix) ? text.slice(prefix.length) : text;
}

function searchForm(prefix, search, inValues) {
  const label = prefix ? `Search below ${shown(prefix)}` : "Search all keys";
  const field = input({
    type: "search",
    value: textOf(search),
    "aria-label": label,
    placeholder: label,
  });
  const find = () => {
    const values = box.checked ? "true" : undefined;
    go(href("keys", { prefix: prefix || undefined, search: searchText(prefix, field.value) || undefined, values }));
  };
  const [option, box] = checkbox("Values too", { checked: inValues });
  return form(
    { class: "search", role: "search" },
    find,
    el("div", {}, icon("search"), field),
    option,
    submit("Search"),
  );
}

function nothingHere(prefix) {
  if (!mayUsePrefix("read", prefix)) {
    return empty(
      "locks",
      "Your token may read nothing here",
      "An admin can give it permissions with raftkv token add.",
    );
  }
  if (prefix) return empty("folder", "This folder has no keys", "If it had some, its history can restore them.");
  return empty("keys", "No keys yet", "Create one here, or run ", el("code", {}, "raftkv put hello world"), ".");
}

export async function keysPage(root, { prefix: name = "", after, search = "", values }, signal) {
  const prefix = folderOf(name);
  const mayCreate = mayUsePrefix("write", prefix) || rules("write").some((rule) => rule.start.startsWith(prefix));
  const actions = [
    mayUsePrefix("read", prefix) && [
      link(href("live", { prefix }), "Watch", "button"),
      link(href("history", { prefix }), "History", "button"),
    ],
    mayCreate && link(href("edit", { prefix }), "New key", "button primary"),
  ];
  root.append(pathHeading(prefix, { actions }), searchForm(prefix, search, values === "true"));
  if (search) {
    root.append(...searchCard(prefix, search, values === "true", signal));
    return;
  }
  const links = {
    folder: (folder) => href("keys", { prefix: folder }),
    key: (key) => href("key", { key }),
    page: (last) => href("keys", { prefix, after: last }),
  };
  const listing = await folderTable({ prefix, after }, links, signal);
  root.append(card(null, null, folderActions(prefix, listing !== null), listing ?? nothingHere(prefix)));
}
