// Makes one change to a key, and lets the user settle a conflict.

import { fill } from "../lib/dom.js";
import { go, href } from "../lib/routes.js";
import { isSame, replace } from "../lib/store.js";
import { conflict } from "./difference.js";
import { attempt, button, toast } from "./widgets.js";

/**
 * Replaces the version `seen` by `wanted()`, unless that is null, then shows the key. A failure or conflict appears
 * in `place`. `settled` is called once the user's version is no longer needed.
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
    view.focus();
  });
}
