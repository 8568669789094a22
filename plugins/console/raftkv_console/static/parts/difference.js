// Renders a line diff of two values, and the conflict view after a failed compare-and-set.

import { el } from "../lib/dom.js";
import { count, moment, size } from "../lib/format.js";
import { compareLines, hexLines, indented, isDocument, printable, readable } from "../lib/text.js";
import { bytesPerLine, valueView } from "./value.js";
import { card, muted, notice } from "./widgets.js";

const CONTEXT_LINES = 2;
const LINES_MAX = 200;
const LINE_CHARACTERS_MAX = 400;
const INDENTED_BYTES_MAX = 262_144;
const COMPARED_BYTES_MAX = 2048;
const KINDS = { "-": ["del", "removed: "], "+": ["ins", "added: "], " ": ["span"] };

function commonStart(one, other) {
  let at = 0;
  while (at < one.length && one[at] === other[at]) at++;
  return at;
}

/** Splits two values into lines of the same format: hex dump, indented JSON or text. Null gives no lines. */
function linesOf(values) {
  const texts = values.map((value) => readable(value ?? ""));
  const split = (each) => each.map((text, index) => (values[index] === null ? [] : text.split("\n")));
  if (texts.includes(null)) {
    const first = commonStart(values[0] ?? "", values[1] ?? "");
    const start = Math.max(0, first - (first % 16) - 32);
    const lines = values.map((value) => hexLines(value ?? "", bytesPerLine(), start, start + COMPARED_BYTES_MAX));
    return { lines, isCut: values.some((value) => value?.length > start + COMPARED_BYTES_MAX) };
  }
  if (texts.every((text) => !text || (text.length <= INDENTED_BYTES_MAX && isDocument(text)))) {
    const laidOut = texts.map(indented);
    if (laidOut[0] !== laidOut[1]) return { lines: split(laidOut) };
  }
  return { lines: split(texts) };
}

/** Truncates a long line to the part where it starts to differ from `counterpart`. */
function excerpt(line, counterpart) {
  if (line.length <= LINE_CHARACTERS_MAX) return line;
  const start = Math.max(0, commonStart(line, counterpart) - 40);
  const end = start + LINE_CHARACTERS_MAX;
  return `${start ? "…" : ""}${line.slice(start, end)}${end < line.length ? "…" : ""}`;
}

function lineAt(lines, index) {
  const [sign, line] = lines[index];
  const [tag, spoken] = KINDS[sign];
  const [otherSign, other] = lines[sign === "-" ? index + 1 : index - 1] ?? [];
  const text = excerpt(line, sign !== " " && otherSign !== " " && otherSign !== sign ? (other ?? "") : "");
  return el(tag, { class: "line" }, spoken && el("span", { class: "spoken" }, spoken), printable(text));
}

/** Renders the diff of two values. Each is a byte string, or null if the key did not exist. */
export function difference(before, after) {
  if (before === after) return el("p", { class: "padded" }, muted("The value is the same."));
  const { lines: both, isCut } = linesOf([before, after]);
  const lines = compareLines(...both);
  const isChange = ([sign]) => sign !== " ";
  const rows = [];
  let [index, skipped] = [0, 0];
  const gap = (text) => rows.push(el("span", { class: "line gap" }, text));
  for (; index < lines.length && rows.length < LINES_MAX; index++) {
    if (lines.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).some(isChange)) {
      if (skipped) gap(count(skipped, "unchanged line"));
      rows.push(lineAt(lines, index));
      skipped = 0;
    } else skipped++;
  }
  if (isCut || index < lines.length) gap("The rest is not shown, and may differ too");
  else if (skipped) gap(count(skipped, "unchanged line"));
  return el("div", { class: "difference" }, rows);
}

function side(title, version, about) {
  const body =
    version.value === null ? el("p", { class: "padded" }, muted("No key.")) : valueView(version.value).body;
  const parts = [...about, version.contentType, version.value !== null && size(version.value.length)].filter(Boolean);
  return card(title, muted(parts.join(" · ")), body);
}

/** Returns a warning if the key's lease changed during the edit, since saving keeps the key's current lease. */
function leaseWarning(seen, mine, theirs) {
  if (mine.value === null || mine.ttlS !== undefined || seen.lease === theirs.lease) return null;
  if (theirs.lease) return `Your version would expire with their lease ${theirs.lease}.`;
  return "The key no longer has a lease, so your version would stay until somebody deletes it.";
}

/** Shows both versions after a failed compare-and-set on `seen`. `actions` are the buttons that resolve it. */
export function conflict(seen, mine, theirs, actions) {
  const who = theirs.writer ?? "Somebody";
  const verb = theirs.value === null ? "deleted" : "wrote";
  const about = [theirs.revision && `revision ${theirs.revision}`, theirs.time && moment(theirs.time)];
  return el(
    "section",
    { class: "conflict", "aria-label": "Conflict" },
    notice(
      "warning",
      seen.value === null ? "This key already exists" : `${who} ${verb} this key meanwhile`,
      el("p", {}, "Your change was not made. Compare both versions, then choose. ", leaseWarning(seen, mine, theirs)),
      el("div", { class: "actions" }, actions),
    ),
    el("div", { class: "sides" }, side("Theirs", theirs, about), side("Yours", mine, [])),
    card("From theirs to yours", null, difference(theirs.value, mine.value)),
  );
}
