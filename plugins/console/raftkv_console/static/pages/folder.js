// Renames, copies, deletes, imports or exports a folder, or renames a key. Each shows a preview first.

import { get, nodeUrl, request } from "../lib/api.js";
import { field, fromArray, fromText, shellWord, shown, textOf } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { readFile } from "../lib/files.js";
import { count, size } from "../lib/format.js";
import { checkAmount, planCopy, planDelete, planImport, planRename } from "../lib/plans.js";
import { go, href, query } from "../lib/routes.js";
import { folderOf, mayUsePrefix, mayWrite, rules } from "../lib/session.js";
import { countKeys, entriesTable, keyRow } from "../parts/folder.js";
import { announce, attempt, failure, load, succeed } from "../parts/outcomes.js";
import { carryOut, consequences, undo, writeRows } from "../parts/plan.js";
import { download } from "../parts/value.js";
import {
  button,
  card,
  checkbox,
  command,
  empty,
  form,
  heading,
  input,
  labelled,
  link,
  muted,
  notice,
  pathHeading,
  submit,
  toast,
} from "../parts/widgets.js";

const PREVIEW_ROWS = 20;
const END_LINE_BYTES_MAX = 200;

function commandLine(name, options, prefix) {
  const words = ["raftkv", name, options, "--url", shellWord(fromText(nodeUrl)), prefix[0] === "-" && "--"];
  return command([...words, shellWord(prefix)].filter(Boolean).join(" "));
}

/** Renders the ways to undo a plan. `changed` lists the affected folders in the order in which to revert them. */
function waysBack(plan, changed, home) {
  const outcome = el("div");
  const takeBack = () => undo(outcome, plan.steps.flat(), () => go(href("keys", { prefix: home })));
  const later = el(
    "details",
    {},
    el("summary", {}, "To undo it later"),
    el("p", { class: "muted" }, "Use History, or restore the state before this change:"),
    changed.map((folder) => commandLine("revert", `--to ${plan.revision}`, folder)),
  );
  return [el("div", { class: "actions" }, button("Undo", takeBack)), outcome, changed.length > 0 && later];
}

/**
 * Renders a form with `fields` that previews a change, executes it, and then opens the page with the new state.
 *
 * `prepare` returns `{plan, changed, target, where, check}`. `target` is the URL of that page, and `where` ends the
 * sentence that reports the change. The optional `check` runs after the change, and may return a warning.
 */
async function changePage(root, prefix, [verb, done], fields, prepare) {
  const [problem, outcome, preview] = [el("div"), el("div"), el("div", { role: "group", "aria-label": "Preview" })];
  let asked = 0;
  const clear = () => {
    for (const place of [problem, preview]) fill(place);
    return ++asked;
  };
  const showPreview = async () => {
    const mine = clear();
    fill(outcome);
    const { plan, changed, target, where = "", check } = await prepare();
    if (mine !== asked) return; // the form has changed meanwhile
    const forbidden = plan.steps.flat().find(({ key }) => !mayWrite(key));
    if (forbidden) throw new Error(`Your token may not write ${shown(forbidden.key)}`);
    const finish = async () => {
      const warning = await check?.().catch(failure);
      const title = `${done} ${count(plan.steps.length, "key")}${where}`;
      succeed(outcome, target, title, warning, waysBack(plan, changed, prefix));
    };
    const write = async () => {
      clear();
      settings.inert = true;
      await carryOut(outcome, plan, finish);
      settings.inert = false;
    };
    const start = button(
      `${verb} ${count(plan.steps.length, "key")}`,
      write,
      verb === "Delete" ? "danger solid" : "primary",
    );
    fill(
      preview,
      plan.steps.length
        ? card("Preview", start, el("div", { class: "padded" }, consequences(plan)), writeRows(plan.steps.flat()))
        : card(
            "Preview",
            null,
            empty("ok", "Nothing to change"),
            el("div", { class: "card-foot" }, consequences(plan)),
          ),
    );
    if (fields.length) announce(preview);
  };
  const submitted = () => attempt(problem, showPreview);
  const cancel = link(href("keys", { prefix }), "Cancel", "button");
  const actions = el("div", { class: "actions" }, submit("Preview"), cancel);
  const settings = form({ class: fields.length ? "card editor" : "", oninput: clear }, submitted, fields, actions);
  root.append(settings, problem, outcome, preview);
  if (!fields.length) await showPreview();
}

function copyPage(root, prefix, signal, moves = false) {
  const name = input({ required: true, class: "key", value: textOf(prefix) });
  const [replacing, replaces] = checkbox("Replace keys that have another value there");
  const leftBehind = async () =>
    (await get("/v1/kv", { prefix, limit: 1, keys_only: true })).rows.length > 0 &&
    notice("warning", `Another client created keys in ${shown(prefix)} meanwhile. Rename it again to move them too.`);
  const verbs = moves ? ["Rename", "Renamed"] : ["Copy", "Copied"];
  changePage(root, prefix, verbs, [labelled(moves ? "New name" : "Copy to", name), replacing], async () => {
    const typed = fromText(name.value);
    const destination = prefix.endsWith("/") && !typed.endsWith("/") ? `${typed}/` : typed;
    const plan = await planCopy(prefix, destination, { moves, overwrites: replaces.checked }, signal);
    const copy = {
      plan,
      target: href("keys", { prefix: destination }),
      where: ` from ${shown(prefix)} to ${shown(destination)}`,
    };
    return moves
      ? { ...copy, changed: [prefix, destination], check: leftBehind }
      : { ...copy, changed: [destination] };
  });
  name.focus();
}

function renameKeyPage(root, key, signal) {
  const name = input({ required: true, class: "key", value: textOf(key) });
  const [replacing, replaces] = checkbox("Replace a key that has this name");
  const parent = key.slice(0, key.lastIndexOf("/") + 1);
  root.append(pathHeading(key, { verb: "Rename", below: "The key moves with its value and content type." }));
  changePage(root, parent, ["Rename", "Renamed"], [labelled("New name", name), replacing], async () => {
    const typed = fromText(name.value);
    const wanted = typed.endsWith("/") ? typed + key.slice(parent.length) : typed;
    const plan = await planRename(key, wanted, replaces.checked, signal);
    return {
      plan,
      changed: [],
      target: href("key", { key: wanted }),
      where: ` from ${shown(key)} to ${shown(wanted)}`,
    };
  });
  name.focus();
}

function deletePage(root, prefix, signal) {
  const target = href("keys", { prefix });
  const prepare = async () => ({ plan: await planDelete(prefix, signal), changed: [prefix], target });
  return changePage(root, prefix, ["Delete", "Deleted"], [], prepare);
}

/** Whether a folder's first keys look like those of `raftkv import --typed`. */
async function isTyped(prefix, signal) {
  if (!prefix || !mayUsePrefix("read", prefix)) return false;
  const { rows } = await get("/v1/kv", { prefix, limit: PREVIEW_ROWS }, signal);
  const json = rows.filter((row) => row.content_type === "application/json");
  return 2 * json.length > rows.length || json.some((row) => row.value?.startsWith('"'));
}

async function importPage(root, prefix, signal) {
  const into = input({ class: "key", value: textOf(prefix) ?? shown(prefix), placeholder: "no folder" });
  const destination = () => (into.value === into.defaultValue ? prefix : folderOf(fromText(into.value.trim())));
  const file = el("input", { type: "file", required: true });
  const [typing, typed] = checkbox("Store each setting as JSON, so that text keeps its quotes");
  const [pruning, prunes] = checkbox("Also delete the keys that the file lacks");
  typed.checked = await isTyped(prefix, signal);
  let checkedFolder = prefix;

  // These two fields appear only for a file that needs them.
  const source = input({ class: "key" });
  const sourcing = labelled("Leave this folder out of the file's keys", source);
  const [choosingFormat, isSettings] = checkbox("Read the file as settings, not as an export of one key");
  file.addEventListener("change", () => {
    sourcing.remove();
    choosingFormat.remove();
    isSettings.checked = false;
  });
  const chooseSource = (guess) => {
    if (!sourcing.isConnected) {
      source.value = textOf(guess) ?? "";
      typing.before(sourcing);
    }
    return fromText(source.value.replace(/[^/]$/, "$&/"));
  };
  const prefersSettings = () => {
    if (!choosingFormat.isConnected) typing.before(choosingFormat);
    if (isSettings.checked) sourcing.remove();
    return isSettings.checked;
  };

  const fields = [
    labelled("An export (NDJSON), or settings as JSON", file),
    labelled("Into the folder", into),
    typing,
    pruning,
  ];
  return changePage(root, prefix, ["Import", "Imported"], fields, async () => {
    const folder = destination();
    if (prunes.checked && !folder) throw new Error("Name the folder in which keys may be deleted");
    if (folder !== checkedFolder) typed.checked ||= await isTyped(folder, signal);
    checkedFolder = folder;
    const [chosen] = file.files;
    checkAmount(0, chosen.size);
    const bytes = fromArray(new Uint8Array(await chosen.arrayBuffer()));
    const options = { isTyped: typed.checked, prunes: prunes.checked, chooseSource, prefersSettings };
    const plan = await planImport(readFile(bytes, chosen.name, folder, options), folder, prunes.checked, signal);
    return { plan, changed: [folder], target: href("keys", { prefix: folder }) };
  });
}

async function exportPage(root, prefix, signal) {
  const [problem, uncounted, total] = [el("div"), el("div"), muted("")];
  const { rows, more } = await get("/v1/kv", { prefix, limit: PREVIEW_ROWS }, signal);
  const save = () =>
    attempt(problem, async () => {
      const { answer: file } = await request("GET", `/v1/export${query({ prefix })}`, { signal, isFile: true });
      const [, keys] = (await file.slice(-END_LINE_BYTES_MAX).text()).match(/^\{"end":true,.*"rows":(\d+)/m) ?? [];
      if (keys === undefined) throw new Error("The export was interrupted. Try again, or use the command");
      download(file, `${shown(prefix).split("/").findLast(Boolean) ?? "keys"}.ndjson`);
      toast(`Exported ${count(Number(keys), "key")}, ${size(file.size)}.`);
    });
  const listed = rows.map((row) => keyRow(href("key", { key: field(row, "key") }), shown(field(row, "key")), row));
  const about = "The file has a line for each key, with its content type. The command writes other formats too:";
  root.append(
    el("div", { class: "card editor" }, el("p", {}, about), commandLine("export", "--format yaml", prefix)),
    problem,
    uncounted,
    card(
      "Preview",
      [total, button("Download", save, "primary")],
      entriesTable(listed),
      more && el("div", { class: "card-foot" }, muted("These are only the first keys.")),
    ),
  );
  load(uncounted, async () => fill(total, count(await countKeys(prefix, undefined, signal), "key")), signal);
}

const ACTIONS = new Map([
  ["rename", ["Rename", (...all) => copyPage(...all, true), "Each key moves with its value and content type."]],
  ["copy", ["Copy", copyPage, "Each key is copied with its value and content type."]],
  [
    "delete",
    ["Delete", deletePage, "For as long as the history keeps them, you can restore the keys without a lease."],
  ],
  ["import", ["Import", importPage, "Only the keys that differ are written."]],
  ["export", ["Export", exportPage, "All keys are saved as of one revision."]],
]);

/** Renders links to the folder actions that the user has permission for. */
export function folderActions(prefix, hasKeys) {
  const [reads, writes] = ["read", "write"].map((right) => mayUsePrefix(right, prefix));
  const isFolder = hasKeys && prefix !== "";
  const offered = {
    rename: isFolder && writes,
    copy: isFolder && reads && rules("write").length > 0,
    delete: isFolder && writes,
    import: writes,
    export: hasKeys && reads,
  };
  const links = [...ACTIONS]
    .filter(([action]) => offered[action])
    .map(([action, [title]]) => link(href("folder", { prefix, action }), title, "button quiet"));
  return links.length > 0 && el("nav", { class: "card-head tools", "aria-label": "This folder" }, links);
}

export async function folderPage(root, { prefix: name = "", key, action }, signal) {
  const prefix = folderOf(name);
  if (key && action === "rename") return renameKeyPage(root, key, signal);
  const [title, page, about] = ACTIONS.get(action) ?? [];
  if (!page || (!prefix && action !== "import" && action !== "export")) {
    throw new Error("This link lacks a folder or a valid action");
  }
  // The form of an import names its folder, which the user may change.
  root.append(
    action === "import" ? heading(title, { below: about }) : pathHeading(prefix, { verb: title, below: about }),
  );
  await page(root, prefix, signal);
}
