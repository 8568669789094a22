// Makes one change to a key, and lets the user resolve a conflict.

import { fill } from "../lib/dom.js";
import { go, href } from "../lib/routes.js";
import { isSame, replace } from "../lib/store.js";
import { conflict } from "./difference.js";
import { announce, attempt } from "./outcomes.js";
import { button, toast } from "./widgets.js";

/**
 * Replaces the version `seen` with the result of `wanted()`, then opens the key's page. Does nothing if that result
 * is null. Shows an error or conflict in the element `place`. Calls `settled` once the edit is saved or discarded.
 */
export function change(place, key, seen, wanted, settled = () => {}) {
  const finish = (message) => {
    settled();
    toast(message);
    if (place.isConnected) go(href("key", { key }));
  };
  return attempt(place, async () => {
    const mine = await wanted();
    if (mine === null) return;
    const theirs = await replace(key, seen, mine);
    if (theirs === null) return finish(mine.value === null ? "Deleted." : "Saved.");
    if (isSame(theirs, mine)) return finish("The key is already as you want it.");
    const insist = mine.value === null ? "Delete theirs" : "Replace theirs with mine";
    const view = conflict(seen, mine, theirs, [
      button("Keep theirs", () => finish("Nothing was changed.")),
      button(insist, () => change(place, key, theirs, wanted, settled), "danger"),
    ]);
    fill(place, view);
    announce(view);
  });
}
