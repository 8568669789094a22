// Shows a value as text, JSON or bytes. Only its beginning is rendered at first, to keep large values fast.

import { field, visible } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { size } from "../lib/format.js";
import { describeJob } from "../lib/jobs.js";
import { looksSecret } from "../lib/secrets.js";
import { hexLines, isDocument, jsonTokens, printable, readable } from "../lib/text.js";
import { button, marked, muted } from "./widgets.js";

const PIECE_CHARACTERS = 32_768;
const PIECE_TOKENS = 6000;
const PIECE_BYTES = 4096;
const EXCERPT_CHARACTERS = 120;
const EXCERPT_LEAD = 12;

export function bytesPerLine() {
  return matchMedia("(max-width: 760px)").matches ? 8 : 16;
}

function textPieces(text, pieces) {
  const length = pieces * PIECE_CHARACTERS;
  return { nodes: printable(text.slice(0, length)), more: text.length > length };
}

function bytePieces(bytes, pieces) {
  const length = pieces * PIECE_BYTES;
  return { nodes: hexLines(bytes, bytesPerLine(), 0, length).join("\n"), more: bytes.length > length };
}

function jsonPieces(text, pieces) {
  const nodes = document.createDocumentFragment();
  let [tokensLeft, charactersLeft] = [pieces * PIECE_TOKENS, pieces * PIECE_CHARACTERS];
  for (const token of jsonTokens(text)) {
    if (token === ": ") nodes.lastChild.className = "json-name";
    const kind = token[0] === '"' ? "json-text" : /^[-\w]/.test(token) && "json-literal";
    const part = printable(token.slice(0, charactersLeft));
    nodes.append(kind ? el("span", { class: kind }, part) : part);
    charactersLeft -= token.length;
    if (--tokensLeft < 0 || charactersLeft < 0) return { nodes, more: true };
  }
  return { nodes, more: false };
}

/** Returns `{tabs, body}`: the buttons that select a display format, and the element that shows the value. */
export function valueView(bytes) {
  const text = readable(bytes);
  const forms = [
    isDocument(text) && ["JSON", (pieces) => jsonPieces(text, pieces)],
    text !== null && ["Text", (pieces) => textPieces(text, pieces)],
    ["Bytes", (pieces) => bytePieces(bytes, pieces)],
  ].filter(Boolean);
  const body = el("div", { class: "value" });
  const buttons = forms.map(([name], index) => button(name, () => draw(index, 1)));

  function draw(chosen, pieces) {
    const [name, layOut] = forms[chosen];
    const { nodes, more } = layOut(pieces);
    for (const [index, each] of buttons.entries()) each.ariaPressed = String(index === chosen);
    const content = el(
      "pre",
      { tabindex: 0, role: "group", "aria-label": "Value", class: name.toLowerCase() },
      nodes,
    );
    const showMore = () => draw(chosen, pieces * 2).focus();
    fill(
      body,
      bytes ? content : el("p", { class: "padded" }, muted("The value is empty.")),
      more && el("div", { class: "card-foot" }, muted("This is only the beginning."), button("Show more", showMore)),
    );
    return content;
  }

  draw(0, 1);
  return { tabs: el("div", { class: "tabs", role: "group", "aria-label": "Show as" }, buttons), body };
}

/** Renders a one-line preview of a row's value: its beginning, or the part that contains the text `wanted`. */
export function excerpt(row, wanted = "") {
  if (row.value === undefined) {
    const value = field(row, "value");
    return muted(describeJob(value) ?? `${size(value.length)}, not text`);
  }
  if (!row.value) return muted("empty");
  const at = wanted ? row.value.toLowerCase().indexOf(wanted.toLowerCase()) : 0;
  const start = at > 2 * EXCERPT_LEAD ? at - EXCERPT_LEAD : 0;
  const part = visible(row.value.slice(start, start + EXCERPT_CHARACTERS).replace(/\s+/g, " "));
  const isCut = row.value.length > start + EXCERPT_CHARACTERS;
  const line = el("span", { class: "key preview" }, start > 0 && "…", marked(part, wanted), isCut && "…");
  if (!looksSecret(field(row, "key"), row.value) && !looksSecret("", part)) return line;
  return masked(line);
}

/** Returns a button that replaces itself with `content`, which shows a secret. */
export function masked(content) {
  const mask = button("••••••", () => mask.replaceWith(content), "quiet mask", "Show the value");
  return mask;
}

/**
 * Saves a byte array or a Blob as a file. Its type is `application/octet-stream`, so the browser never opens it as a
 * page of this origin.
 */
export function download(content, name) {
  const url = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  el("a", { href: url, download: name }).click();
  URL.revokeObjectURL(url);
}
