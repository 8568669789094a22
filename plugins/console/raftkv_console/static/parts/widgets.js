// Small UI components that all pages share.

import { shown } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { ago, moment, sentence } from "../lib/format.js";
import { href } from "../lib/routes.js";
import { icon } from "./icons.js";

const TOAST_MS = 5000;
const ERROR_NUMBER = /\[Errno -?\d+\] /g;

let toastTimer;

export function heading(title, { above, below, actions } = {}) {
  return el(
    "div",
    { class: "heading" },
    el("div", {}, above, el("h1", { tabindex: -1 }, title), below && el("p", { class: "muted" }, below)),
    actions && el("div", { class: "actions" }, actions),
  );
}

/** Renders the heading of a key or folder: its last path segment, with breadcrumb links to its parent folders. */
export function pathHeading(path, { verb, ...options }) {
  const parts = path.match(/[^/]*\/|[^/]+/g) ?? [];
  const links = ["", ...parts.slice(0, -1)].map((part, index) =>
    link(href("keys", { prefix: parts.slice(0, index).join("") || undefined }), index ? shown(part) : "Keys"),
  );
  const above = path && el("nav", { class: "path", "aria-label": "Folders" }, links);
  const name = path ? el("span", { class: "key" }, shown(parts.at(-1))) : verb ? "the store" : "Keys";
  return heading([verb && `${verb} `, name], { above, ...options });
}

export function link(target, text, kind) {
  return el("a", { href: target, class: kind }, text);
}

/** Creates a button that ignores clicks while `action` runs. Disabling the button instead would lose the focus. */
export function button(text, action, kind = "", label = undefined) {
  const element = el("button", { type: "button", class: `button ${kind}`, "aria-label": label }, text);
  element.addEventListener("click", () => once(element, action));
  return element;
}

export function form(attributes, action, ...children) {
  const element = el("form", { ...attributes, autocomplete: "off" }, children);
  element.addEventListener("submit", (event) => {
    event.preventDefault();
    once(element, action);
  });
  return element;
}

async function once(element, action) {
  if (element.ariaBusy) return;
  element.ariaBusy = "true";
  try {
    await action();
  } finally {
    element.ariaBusy = null;
  }
}

export function submit(text, kind = "") {
  return el("button", { type: "submit", class: `button ${kind}` }, text);
}

export function input(attributes) {
  return el("input", { spellcheck: "false", autocapitalize: "off", ...attributes });
}

export function labelled(text, control, kind = "") {
  return el("label", { class: `field ${kind}` }, el("span", {}, text), control);
}

/** Creates a labelled checkbox, and returns `[label, input]`. */
export function checkbox(text, attributes = {}) {
  const box = el("input", { type: "checkbox", ...attributes });
  return [el("label", { class: "check" }, box, text), box];
}

export function card(title, extra, ...children) {
  const head = title && el("div", { class: "card-head" }, el("h2", {}, title), extra);
  return el("section", { class: "card" }, head, children);
}

export function badge(text, kind = "") {
  return el("span", { class: `badge ${kind}` }, text);
}

export function muted(text) {
  return el("span", { class: "muted" }, text);
}

/** Highlights the first occurrence of `wanted`, ignoring case. */
export function marked(text, wanted) {
  const at = wanted ? text.toLowerCase().indexOf(wanted.toLowerCase()) : -1;
  if (at < 0) return text;
  return [text.slice(0, at), el("mark", {}, text.slice(at, at + wanted.length)), text.slice(at + wanted.length)];
}

export function loading() {
  return el("p", { class: "loading" }, "Loading…");
}

export function empty(name, title, ...text) {
  return el("div", { class: "empty" }, icon(name), el("p", {}, el("strong", {}, title)), el("p", {}, text));
}

/** Creates a message box. `kind` is ok, note, warning or critical. */
export function notice(kind, title, ...children) {
  return el("div", { class: `notice ${kind}` }, icon(kind), el("div", {}, el("strong", {}, title), children));
}

/** Renders one of the node's messages as a sentence, with the parts between backticks as code. */
export function prose(text) {
  const parts = sentence(text.replace(ERROR_NUMBER, "")).split(/`([^`]+)`/);
  return parts.map((part, index) => (index % 2 ? el("code", {}, part) : part));
}

/** Creates a table. On a phone, each row becomes a block whose cells show their column's title. */
export function table(titles, body, kind = "") {
  const head = titles.map((title) => el("th", { scope: "col" }, title));
  return el("table", { class: kind }, el("thead", {}, el("tr", {}, head)), body);
}

export function tableRow(titles, cells) {
  return el(
    "tr",
    {},
    cells.map((cell, index) => el("td", { "data-title": titles[index] }, cell)),
  );
}

export function facts(pairs) {
  const known = pairs.filter(([, value]) => value);
  return el(
    "dl",
    { class: "facts" },
    known.map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value))),
  );
}

export function when(date) {
  return el("time", { datetime: date.toISOString() }, moment(date), " ", muted(`(${ago(date)})`));
}

export function toast(text) {
  const place = document.getElementById("toast");
  fill(place, el("p", {}, text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => fill(place), TOAST_MS);
}

/** Copies text to the clipboard, with a fallback: `navigator.clipboard` needs HTTPS or loopback. */
export async function copy(text) {
  const isCopied = await (navigator.clipboard?.writeText(text).then(
    () => true,
    () => false,
  ) ?? copyByCommand(text));
  toast(isCopied ? "Copied." : "The browser refused to copy. Select the text, and copy it yourself.");
}

function copyByCommand(text) {
  const write = (event) => {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", write);
  const isCopied = document.execCommand("copy");
  document.removeEventListener("copy", write);
  return isCopied;
}

export function command(text) {
  const copier = button([icon("copy"), "Copy"], () => copy(text), "quiet", `Copy ${text}`);
  return el("div", { class: "command" }, el("code", {}, text), copier);
}

/** Asks the user to confirm a destructive action, with the focus on Cancel. Resolves to whether they agreed. */
export function confirm(title, verb, ...children) {
  const dialog = el("dialog", { "aria-labelledby": "question", "aria-describedby": "consequence" });
  const cancel = button("Cancel", () => dialog.close());
  cancel.autofocus = true;
  // The second half of a double click may land on a button that has only just appeared.
  dialog.addEventListener("click", (event) => event.detail > 1 && event.stopPropagation(), { capture: true });
  dialog.append(
    el("h2", { id: "question" }, title),
    el("div", { id: "consequence" }, children),
    el(
      "div",
      { class: "actions" },
      cancel,
      button(verb, () => dialog.close("yes"), "danger solid"),
    ),
  );
  return showDialog(dialog).then(() => dialog.returnValue === "yes");
}

/**
 * Opens a modal dialog, and resolves as soon as it closes. Observes the `open` attribute, because the `close` event
 * may fire after the next key press, which the still busy button that opened the dialog would ignore.
 */
export function showDialog(dialog) {
  document.querySelector(".page").append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    new MutationObserver(() => resolve(dialog.remove())).observe(dialog, { attributeFilter: ["open"] });
  });
}
