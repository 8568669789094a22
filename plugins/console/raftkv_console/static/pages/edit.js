// Creates or edits a key.

import { fromArray, fromText, shown, textOf } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { size } from "../lib/format.js";
import { go, href } from "../lib/routes.js";
import { me } from "../lib/session.js";
import { MISSING, readKey } from "../lib/store.js";
import { compact, indented, isDocument, jsonFault, readable } from "../lib/text.js";
import { change } from "../parts/change.js";
import { attempt } from "../parts/outcomes.js";
import { button, checkbox, confirm, form, heading, input, labelled, pathHeading, submit } from "../parts/widgets.js";

const TYPED_BYTES_MAX = 262_144;
const FILE_BYTES_MAX = 2 << 20;
const JSON_TYPE = /^[^;]*[/+]json\s*(;|$)/i;
const UNITS_S = { "": 1, s: 1, m: 60, min: 60, h: 3600, d: 86_400 };
const TTL_DAYS_MAX = 3660;
const DURATION = "\\s*([1-9][0-9]*) ?(s|min|m|h|d|)\\s*";

/** Unsaved edits by user and URL, each with the version that it is based on. They survive navigation. */
const drafts = new Map();

addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

/**
 * Returns the value's line ending, which must be restored because a textarea converts all line endings to \n. Returns
 * null if the value cannot be edited as text: it is too large, binary, or has mixed or bare \r line endings.
 */
function lineEndOf(bytes) {
  if (bytes.length > TYPED_BYTES_MAX || readable(bytes) === null) return null;
  if (!bytes.includes("\r")) return "\n";
  return /[\r\n]/.test(bytes.replaceAll("\r\n", "")) ? null : "\r\n";
}

/** Indents single-line JSON for editing. Other text is returned unchanged. */
function laidOut(text) {
  const lines = isDocument(text) && !text.trim().includes("\n") ? indented(text) + text.match(/\s*$/)[0] : text;
  return lines.length > 2 * TYPED_BYTES_MAX ? text : lines;
}

/**
 * Creates the inputs for a value: a textarea and a file picker. The result's `read()` returns the value's bytes.
 * `faultOf(bytes)` returns the JSON error to display, or "".
 */
function valueFields(initial, { isStored, problem, changed, faultOf }) {
  let [bytes, lineEnd] = [initial, null];
  const area = el("textarea", {
    rows: 14,
    spellcheck: "false",
    autocapitalize: "off",
    "aria-describedby": "about-value",
  });
  const about = el("p", { id: "about-value", class: "muted small" });
  const file = el("input", { type: "file" });
  const layOut = (form) => () => {
    area.value = form(area.value) + area.value.match(/\s*$/)[0];
    area.dispatchEvent(new Event("input", { bubbles: true }));
  };
  const tools = [button("Format", layOut(indented), "quiet"), button("One line", layOut(compact), "quiet")];

  function describe() {
    const fault = faultOf(bytes);
    const why = "This value is too large or not plain text, so it cannot be typed. Replace it with a file.";
    fill(
      about,
      size(bytes.length),
      lineEnd === null && `. ${why}`,
      fault && el("span", { class: "fault" }, ` Not JSON: ${fault}`),
    );
    const isJson = isDocument(area.value);
    for (const tool of tools) tool.hidden = !isJson;
  }

  function load(value, layOut = String) {
    [bytes, lineEnd] = [value, lineEndOf(value)];
    area.disabled = lineEnd === null;
    area.value = area.disabled ? "" : layOut(textOf(value));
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
        throw new Error(`This file of ${size(chosen.size)} exceeds the size limit for values`);
      load(fromArray(new Uint8Array(await chosen.arrayBuffer())));
      changed();
    }),
  );
  load(initial, isStored ? laidOut : String);
  return { area, about: el("div", { class: "about" }, about, tools), file, describe, read: () => bytes };
}

/**
 * Returns the parse error of a value that should be JSON, or "". Whether it should be is inferred from its content
 * type, its previous version `seen`, or its first characters.
 */
function brokenJson(bytes, contentType, seen, wasDocument) {
  const isMeant =
    JSON_TYPE.test(contentType) ||
    (wasDocument && contentType === (seen.contentType ?? "")) ||
    (!contentType && /^\s*\{\s*"/.test(bytes));
  if (!isMeant) return "";
  const text = textOf(bytes);
  return text === null ? "it is not UTF-8 text" : jsonFault(text);
}

/** Creates the TTL inputs. `read()` returns the TTL in seconds, undefined to keep the lease, or 0 to detach it. */
function lifeFields(seen, draft) {
  const time = input({
    value: draft?.ttlS ? `${draft.ttlS} s` : undefined,
    pattern: DURATION,
    title: "A number and s, min, h or d, as in 10 min",
    placeholder: seen.lease ? "as its lease has it" : "for ever; or 10 min, 2 h, 7 d",
  });
  const [option, forEver] = checkbox("Remove its lease, and keep the key for ever", { checked: draft?.ttlS === 0 });
  time.disabled = forEver.checked;
  forEver.addEventListener("input", () => {
    time.disabled = forEver.checked;
  });
  const read = () => {
    const [, amount, unit] = time.value.match(`^${DURATION}$`) ?? [];
    return forEver.checked ? 0 : amount && amount * UNITS_S[unit];
  };
  time.addEventListener("input", () => {
    const isTooLong = read() > TTL_DAYS_MAX * UNITS_S.d;
    time.setCustomValidity(
      isTooLong ? `At most ${TTL_DAYS_MAX} d. Leave it empty for a key that never expires.` : "",
    );
  });
  return { time, option: seen.lease && option, read };
}

export async function editPage(root, { key, prefix = "" }, signal) {
  const place = me.name + location.hash;
  const draft = drafts.get(place);
  const seen = draft?.seen ?? (key === undefined ? MISSING : await readKey(key, signal));
  const outcome = el("div");
  const name = input({ required: true, class: "key", value: draft?.name, oninput: () => fill(outcome) });
  const type = input({ value: (draft ?? seen).contentType, placeholder: "none", pattern: "[ -~]*" });
  const life = lifeFields(seen, draft);
  const typed = () => ({ value: value.read(), contentType: type.value.trim() || undefined, ttlS: life.read() });
  const remember = () => drafts.set(place, { ...typed(), seen, name: name.value });
  const forget = () => drafts.delete(place);
  const wasDocument = isDocument(textOf(seen.value ?? ""));
  const faultOf = (bytes) => brokenJson(bytes, type.value.trim(), seen, wasDocument);
  const value = valueFields((draft ?? seen).value ?? "", {
    isStored: !draft,
    problem: outcome,
    changed: remember,
    faultOf,
  });
  type.addEventListener("input", value.describe);
  const wanted = async () => {
    if (!editor.reportValidity()) return null;
    const fault = faultOf(value.read());
    const text = [
      el("p", {}, `${fault}.`),
      el("p", { class: "muted" }, "Programs that read this key as JSON will fail."),
    ];
    return !fault || (await confirm("This is not valid JSON", "Save anyway", text)) ? typed() : null;
  };
  const cancel = () => {
    forget();
    go(key === undefined ? href("keys", { prefix }) : href("key", { key }));
  };
  const promise = "Saving never replaces a version that you have not seen.";
  const below = [
    draft && "These are your unsaved changes. ",
    promise,
    seen.lease && " The key keeps its lease, unless you change that below.",
  ];
  const editor = form(
    { class: "card editor", oninput: remember },
    () => change(outcome, key ?? prefix + fromText(name.value), seen, wanted, forget),
    key === undefined && labelled(prefix ? `Key, after ${shown(prefix)}` : "Key", name),
    el("div", {}, labelled("Value", value.area), value.about),
    el(
      "div",
      { class: "fields" },
      labelled("Content type", type),
      labelled("Time to live", life.time),
      labelled("Or take a file", value.file),
    ),
    life.option,
    el("div", { class: "actions" }, submit("Save", "primary"), button("Cancel", cancel)),
  );
  root.append(key === undefined ? heading("New key", { below }) : pathHeading(key, { below }), outcome, editor);
  (key === undefined ? name : value.area).focus();
}
