// Creates or edits a key.

import { fromArray, fromText, shown, textOf } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { size } from "../lib/format.js";
import { go, href } from "../lib/routes.js";
import { me } from "../lib/session.js";
import { MISSING, readKey } from "../lib/store.js";
import { isDocument, jsonFault, readable } from "../lib/text.js";
import { change } from "../parts/change.js";
import { attempt, button, form, heading, input, labelled, pathHeading, submit } from "../parts/widgets.js";

const TYPED_BYTES_MAX = 262_144;
const FILE_BYTES_MAX = 2 << 20;

/** Unsaved edits by user and URL, each with the version that it began from. They survive a look at another page. */
const drafts = new Map();

addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

/** A text field turns every line end into \n. Returns the value's own, or null if the field would damage the value. */
function lineEndOf(bytes) {
  if (bytes.length > TYPED_BYTES_MAX || readable(bytes) === null) return null;
  if (!bytes.includes("\r")) return "\n";
  return /[\r\n]/.test(bytes.replaceAll("\r\n", "")) ? null : "\r\n";
}

/** The fields for a value: a text, or a file. `read()` returns its bytes. */
function valueFields(initial, problem, changed) {
  let [bytes, lineEnd, wasDocument] = [initial, null, false];
  const area = el("textarea", {
    rows: 12,
    spellcheck: "false",
    autocapitalize: "off",
    "aria-describedby": "about-value",
  });
  const about = el("p", { id: "about-value", class: "muted small" });
  const file = el("input", { type: "file" });

  function describe() {
    const fault = wasDocument && jsonFault(area.value);
    const why = "This value is too large or not plain text, so it cannot be typed. Replace it with a file.";
    fill(
      about,
      size(bytes.length),
      lineEnd === null && `. ${why}`,
      fault && el("span", { class: "fault" }, ` No longer JSON: ${fault}`),
    );
  }

  function load(value) {
    [bytes, lineEnd] = [value, lineEndOf(value)];
    area.disabled = lineEnd === null;
    area.value = area.disabled ? "" : textOf(value);
    wasDocument = isDocument(area.value);
    describe();
  }

  area.addEventListener("input", () => {
    bytes = fromText(area.value.replaceAll("\n", lineEnd));
    describe();
  });
  file.addEventListener("change", () =>
    attempt(problem, async () => {
      const [chosen] = file.files;
      if (!chosen) return;
      if (chosen.size > FILE_BYTES_MAX)
        throw new Error(`This file has ${size(chosen.size)}, more than a value can hold`);
      load(fromArray(new Uint8Array(await chosen.arrayBuffer())));
      changed();
    }),
  );
  load(initial);
  return { area, about, file, read: () => bytes };
}

export async function editPage(root, { key, prefix = "" }, signal) {
  const place = me.name + location.hash;
  const draft = drafts.get(place);
  const seen = draft?.seen ?? (key === undefined ? MISSING : await readKey(key, signal));
  const outcome = el("div");
  const name = input({ required: true, class: "key", value: draft?.name, oninput: () => fill(outcome) });
  const type = input({ value: (draft ?? seen).contentType, placeholder: "none", pattern: "[ -~]*" });
  const wanted = () => ({ value: value.read(), contentType: type.value.trim() || undefined });
  const remember = () => drafts.set(place, { ...wanted(), seen, name: name.value });
  const forget = () => drafts.delete(place);
  const value = valueFields((draft ?? seen).value ?? "", outcome, remember);
  const cancel = () => {
    forget();
    go(key === undefined ? href("keys", { prefix }) : href("key", { key }));
  };
  const promise = "Saving never replaces a version that you have not seen.";
  const below = [draft && "These are your unsaved changes. ", promise, seen.lease && " The key keeps its lease."];
  root.append(
    key === undefined ? heading("New key", { below }) : pathHeading(key, { below }),
    outcome,
    form(
      { class: "card editor", oninput: remember },
      () => change(outcome, key ?? prefix + fromText(name.value), seen, wanted, forget),
      key === undefined && labelled(prefix ? `Key, after ${shown(prefix)}` : "Key", name),
      el("div", {}, labelled("Value", value.area), value.about),
      el("div", { class: "fields" }, labelled("Content type", type), labelled("Or take a file", value.file)),
      el("div", { class: "actions" }, submit("Save", "primary"), button("Cancel", cancel)),
    ),
  );
  (key === undefined ? name : value.area).focus();
}
