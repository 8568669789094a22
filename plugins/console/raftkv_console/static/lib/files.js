// Reads the files of an import as `raftkv import` does: RaftKV's own export (NDJSON), or settings as nested JSON.

import { field, fromText, shown, textOf } from "./bytes.js";
import { versionOf } from "./store.js";
import { jsonFault, jsonTokens } from "./text.js";

const FIELDS = /^((key|value)(_base64)?|content_type|lease|writer|create_revision|mod_revision|version)$/;
const OTHERS = "The console reads JSON and NDJSON; raftkv import also reads YAML, TOML, .env, CSV and more";

function bytesOf(text) {
  if (!text.isWellFormed()) throw new Error("The file has an unpaired Unicode surrogate. Fix its escape");
  return fromText(text);
}

/**
 * Flattens a JSON object into `[key, version]` pairs. Nested names are joined with `/`; numbers are not rounded. With
 * `isTyped`, a name with a slash is refused, because it would be read back as nested names.
 */
function readSettings(text, prefix, isTyped) {
  const tokens = [...jsonTokens(text)].filter((token) => token[0] !== "\n");
  if (tokens[0][0] !== "{") throw new Error("The file must hold one object, with names and values");
  const rows = [];
  let at = 0;

  function readLeaf() {
    let [json, depth] = ["", 0];
    do {
      const token = tokens[at++];
      depth += (token === "[" || token === "{") - (token === "]" || token === "}");
      json += token[0] === '"' ? JSON.stringify(JSON.parse(token)) : token === "," ? ", " : token;
    } while (depth);
    if (isTyped) return { value: fromText(json), contentType: "application/json" };
    return { value: bytesOf(json[0] === '"' ? JSON.parse(json) : json) };
  }

  function readObject(path) {
    while (tokens[at++] !== "}") {
      const name = bytesOf(JSON.parse(tokens[at]));
      if (isTyped && name.includes("/")) {
        throw new Error(`The name ${shown(name)} has a slash. Use raftkv import --typed, which keeps such names`);
      }
      const key = path + name;
      at += 2;
      if (tokens[at] === "{") readObject(`${key}/`);
      else rows.push([key, readLeaf()]);
    }
  }

  if (tokens.length > 1) readObject(prefix);
  return rows;
}

function rowOf(line) {
  const unknown = Object.keys(line).find((name) => !FIELDS.test(name));
  if (unknown !== undefined) throw new Error(`it has the field ${JSON.stringify(unknown)}`);
  for (const name of ["key", "value"]) {
    const texts = [line[name], line[`${name}_base64`]].filter((each) => each !== undefined);
    if (texts.length !== 1 || typeof texts[0] !== "string") throw new Error(`it needs a ${name}, as text`);
    bytesOf(texts[0]);
  }
  if (Object.keys(line)[1] === "create_revision") throw new Error("it is in etcd's format");
  if (!field(line, "key")) throw new Error("its key is empty");
  return [field(line, "key"), versionOf(line)];
}

/**
 * Guesses which folder was exported. Among the folders that contain all `keys`, prefers the one that matches the
 * file's `name`, and otherwise the one at the same depth as `prefix`.
 */
function guessSource(keys, name, prefix) {
  const common = keys[0].split("/").slice(0, -1);
  const path = (names) => names.map((each) => `${each}/`).join("");
  while (!keys.every((key) => key.startsWith(path(common)))) common.pop();
  const named = common.indexOf(fromText(name.replace(/( ?\(\d+\))?\.\w+$/, ""))) + 1;
  return path(common.slice(0, named || prefix.split("/").length - 1));
}

/**
 * Parses an NDJSON export, whose keys include their original prefix. Unless all keys already start with `prefix`,
 * moves them there from the folder that `chooseSource(guess)` returns.
 */
function readExport(text, name, prefix, { prunes, chooseSource }) {
  const rows = [];
  let [last, counted] = [{}, 0];
  for (const [index, line] of text.split("\n").entries()) {
    if (!line.trim()) continue;
    try {
      last = JSON.parse(line);
      if (last.error) throw new Error("the export was interrupted here");
      if (!last.end) rows.push(rowOf(last));
      else counted += last.rows ?? rows.length - counted;
    } catch (error) {
      throw new Error(`Line ${index + 1} cannot be imported: ${error.message}. ${OTHERS}`);
    }
  }
  if (!last.end && (prunes || "mod_revision" in last)) {
    throw new Error('The file lacks its last line, {"end":true}, so it may be truncated. Export again');
  }
  if (prunes && counted !== rows.length) {
    throw new Error(`The file declares ${counted} keys, but has ${rows.length}. Export again`);
  }
  const inside = rows.filter(([key]) => key.startsWith(prefix)).length;
  if (inside === rows.length) return rows;
  if (inside && prunes) throw new Error(`Only some keys begin with ${shown(prefix)}. Export that folder alone`);
  const keys = rows.map(([key]) => key);
  const source = chooseSource(last.end ? guessSource(keys, name, prefix) : "");
  const outside = keys.find((key) => !key.startsWith(source));
  if (outside) throw new Error(`${shown(outside)} is not in ${shown(source)}. Name the folder that was exported`);
  return rows.map(([key, version]) => [prefix + key.slice(source.length), version]);
}

/** Whether a file is an export. `prefersSettings()` decides for a single object, which can be read in both ways. */
function isExport(text, name, prefersSettings) {
  if (/\.(ndjson|jsonl)$/i.test(name)) return true;
  const [line] = text.split("\n", 1);
  const first = jsonFault(line) ? {} : Object(JSON.parse(line));
  if (first.end === true && "rows" in first) return true;
  const has = (name) => name in first || `${name}_base64` in first;
  if (!has("key") || !has("value")) return false;
  return line !== text || (Object.keys(first).every((each) => FIELDS.test(each)) && !prefersSettings());
}

/** Parses an import file into a map from keys to versions. Throws an Error that explains why a file is invalid. */
export function readFile(bytes, name, prefix, options) {
  const text = textOf(bytes)?.trim();
  if (text === undefined) throw new Error(`The file is not UTF-8 text. ${OTHERS}`);
  const isLines = !text || isExport(text, name, options.prefersSettings);
  const fault = !isLines && jsonFault(text);
  if (fault) throw new Error(`The file is not JSON: ${fault}. ${OTHERS}`);
  const rows = new Map();
  const read = isLines ? readExport(text, name, prefix, options) : readSettings(text, prefix, options.isTyped);
  for (const [key, version] of read) {
    if (!key) throw new Error("A value has an empty name. Give it one");
    if ((rows.get(key) ?? version).value !== version.value)
      throw new Error(`${shown(key)} has two values. Remove one`);
    rows.set(key, version);
  }
  if (!rows.size) throw new Error("The file has no keys");
  return rows;
}
