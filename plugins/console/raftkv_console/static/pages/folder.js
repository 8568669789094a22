// Renames, copies, deletes, imports or exports a folder, or renames a key. Each shows a preview first.

import { get, nodeUrl, request } from "../lib/api.js";
import { field, fromArray, fromText, shellWord, shown, textOf } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { readFile } from "../lib/files.js";
import { count, size } from "../lib/format.js";
import { checkAmount, planCopy, planDelete, planImport, planRename } from "../lib/plans.js";
import { go, href, query } from "../lib/routes.js";
import { mayUsePrefix, mayWrite, rules } from "../lib/session.js";
import { countKeys, entriesTable, keyRow } from "../parts/folder.js";
import { carryOut, consequences, undo, writeRows } from "../parts/plan.js";
import { download } from "../parts/value.js";
import {
  attempt,
  button,
  card,
  checkbox,
  command,
  empty,
  form,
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

/**
 * Renders the success message, with ways to undo the change. `changed` lists the affected folders in the order in
 * which to revert them; the message links to the last one.
 */
function result(title, plan, changed, place, home) {
  const takeBack = () => undo(place, plan.steps.flat(), () => go(href("keys", { prefix: home })));
  const open = link(href("keys", { prefix: changed.at(-1) ?? home }), "Open the folder", "button");
  return notice(
    "ok",
    `${title} ${count(plan.steps.length, "key")}`,
    el("div", { class: "actions" }, open, button("Undo", takeBack)),
    changed.length > 0 &&
      el("p", { class: "later muted" }, "To undo it later, use History, or restore the state before it:"),
    changed.map((folder) => commandLine("revert", `--to ${plan.revision}`, folder)),
  );
}

/**
 * Renders a form with `fields` that previews a change and then executes it. `prepare` returns
 * `{plan, changed, check}`. The optional `check` runs after the change, and may return a warning.
 */
async function changePage(root, prefix, [verb, done], fields, prepare) {
  const [problem, outcome, preview] = [el("div"), el("div"), el("div")];
  let asked = 0;
  const clear = () => {
    for (const place of [problem, preview]) fill(place);
    return ++asked;
  };
  const show = () =>
    attempt(problem, async () => {
      const mine = clear();
      fill(outcome);
      const { plan, changed, check } = await prepare();
      if (mine !== asked) return; // the form has changed meanwhile
      const forbidden = plan.steps.flat().find(({ key }) => !mayWrite(key));
      if (forbidden) throw new Error(`Your token may not write ${shown(forbidden.key)}`);
      const finish = async () => {
        const summary = result(done, plan, changed, outcome, prefix);
        summary.tabIndex = -1;
        settings.replaceWith(summary);
        summary.focus();
        if (!summary.isConnected) toast(`${done} ${count(plan.steps.length, "key")}.`);
        await attempt(problem, async () => fill(problem, await check?.()));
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
    });
  const cancel = link(href("keys", { prefix }), "Cancel", "button");
  const actions = el("div", { class: "actions" }, submit("Preview"), cancel);
  const settings = form({ class: fields.length ? "card editor" : "", oninput: clear }, show, fields, actions);
  root.append(settings, problem, outcome, preview);
  if (!fields.length) await show();
}

function copyPage(root, prefix, signal, moves = false) {
  const name = input({ required: true, class: "key", value: textOf(prefix) });
  const [replacing, replaces] = checkbox("Replace keys that have another value there");
  const leftBehind = async () =>
    (await get("/v1/kv", { prefix, limit: 1, keys_only: true }, signal)).rows.length > 0 &&
    notice("warning", `Another client created keys in ${shown(prefix)} meanwhile. Rename it again to move them too.`);
  const verbs = moves ? ["Rename", "Renamed"] : ["Copy", "Copied"];
  changePage(root, prefix, verbs, [labelled(moves ? "New name" : "Copy to", name), replacing], async () => {
    const typed = fromText(name.value);
    const destination = prefix.endsWith("/") && !typed.endsWith("/") ? `${typed}/` : typed;
    const plan = await planCopy(prefix, destination, { moves, overwrites: replaces.checked }, signal);
    return moves ? { plan, changed: [prefix, destination], check: leftBehind } : { plan, changed: [destination] };
  });
  name.focus();
}

function renameKeyPage(root, key, signal) {
  const name = input({ required: true, class: "key", value: textOf(key) });
  const [replacing, replaces] = checkbox("Replace a key that has this name");
  const folderOf = (path) => path.slice(0, path.lastIndexOf("/") + 1);
  root.append(pathHeading(key, { verb: "Rename", below: "The key moves with its value and content type." }));
  changePage(root, folderOf(key), ["Rename", "Renamed"], [labelled("New name", name), replacing], async () => {
    const typed = fromText(name.value);
    const wanted = typed.endsWith("/") ? typed + key.slice(folderOf(key).length) : typed;
    return { plan: await planRename(key, wanted, replaces.checked, signal), changed: [] };
  });
  name.focus();
}

function deletePage(root, prefix, signal) {
  const prepare = async () => ({ plan: await planDelete(prefix, signal), changed: [prefix] });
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
  const file = el("input", { type: "file", required: true });
  const [typing, typed] = checkbox("Store each setting as JSON, so that text keeps its quotes");
  const [pruning, prunes] = checkbox("Also delete the keys that the file lacks");
  typed.checked = await isTyped(prefix, signal);
  const source = input({ class: "key" });
  const sourcing = labelled("Leave this folder out of the file's keys", source);
  file.addEventListener("change", () => sourcing.remove());
  const chooseSource = (guess) => {
    if (!sourcing.isConnected) {
      source.value = textOf(guess) ?? "";
      typing.before(sourcing);
    }
    return fromText(source.value.replace(/[^/]$/, "$&/"));
  };
  const fields = [labelled("An export (NDJSON), or settings as JSON", file), typing, prefix && pruning];
  return changePage(root, prefix, ["Import", "Imported"], fields, async () => {
    const [chosen] = file.files;
    checkAmount(0, chosen.size);
    const bytes = fromArray(new Uint8Array(await chosen.arrayBuffer()));
    const options = { isTyped: typed.checked, prunes: prunes.checked, chooseSource };
    const rows = readFile(bytes, chosen.name, prefix, options);
    return { plan: await planImport(rows, prefix, prunes.checked, signal), changed: [prefix] };
  });
}

async function exportPage(root, prefix, signal) {
  const [problem, total] = [el("div"), muted("")];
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
    card(
      "Preview",
      [total, button("Download", save, "primary")],
      entriesTable(listed),
      more && el("div", { class: "card-foot" }, muted("These are only the first keys.")),
    ),
  );
  countKeys(prefix, undefined, signal).then(
    (keys) => fill(total, count(keys, "key")),
    () => fill(total, "not counted"),
  );
}

const ACTIONS = new Map([
  ["rename", ["Rename", (...all) => copyPage(...all, true), "Each key moves with its value and content type."]],
  ["copy", ["Copy", copyPage, "Each key is copied with its value and content type."]],
  ["delete", ["Delete", deletePage, "You can restore it for as long as the history keeps it."]],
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

export async function folderPage(root, { prefix = "", key, action }, signal) {
  if (key && action === "rename") return renameKeyPage(root, key, signal);
  const [title, page, about] = ACTIONS.get(action) ?? [];
  if (!page || (!prefix && action !== "import" && action !== "export")) {
    throw new Error("This link lacks a folder or a valid action");
  }
  root.append(pathHeading(prefix, { verb: action === "import" ? "Import into" : title, below: about }));
  await page(root, prefix, signal);
}
