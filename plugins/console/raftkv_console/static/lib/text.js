// Turns values into lines of text, and compares such lines.

import { hex, textOf, visible } from "./bytes.js";

const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;
const DEPTH_MAX = 32;
const CELLS_MAX = 4_000_000;

/** Decodes a value as text. Returns null if it looks binary: it has a zero byte or is not UTF-8. */
export function readable(bytes) {
  return bytes.includes("\0") ? null : textOf(bytes);
}

/** Escapes all invisible characters except newlines and tabs. */
export function printable(text) {
  return text.replace(/[^\n\t]+/g, visible);
}

/** Returns the JSON parser's error message, or "" if the text is valid JSON. */
export function jsonFault(text) {
  try {
    JSON.parse(text);
    return "";
  } catch (error) {
    return error.message;
  }
}

export function isDocument(text) {
  return text !== null && /^\s*[[{]/.test(text) && !jsonFault(text);
}

/** Yields the tokens of valid JSON, and indentation between them. Parsing would round large numbers. */
export function* jsonTokens(text) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  for (const [token] of text.matchAll(JSON_TOKEN)) {
    if (token === "}" || token === "]") {
      depth--;
      yield newLine();
    }
    yield token === ":" ? ": " : /^[[{]\s/.test(token) ? token[0] + token.at(-1) : token;
    if (token === "{" || token === "[") depth++;
    if (token === "{" || token === "[" || token === ",") yield newLine();
  }
}

/** Pretty-prints valid JSON, with one value per line. */
export function indented(text) {
  return [...jsonTokens(text)].join("");
}

/** Removes the whitespace between the tokens of valid JSON. */
export function compact(text) {
  return [...jsonTokens(text)].map((token) => token.trim()).join("");
}

export function hexLines(bytes, width, start, end) {
  const lines = [];
  for (let at = start; at < Math.min(end, bytes.length); at += width) {
    const part = bytes.slice(at, at + width);
    const digits = [...part].map(hex).join(" ");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${digits.padEnd(3 * width)} ${part.replace(/[^ -~]/g, "·")}`);
  }
  return lines;
}

/** Diffs two lists of lines. Returns `[sign, line]` pairs, where the sign is "-", "+" or " ". */
export function compareLines(before, after) {
  const shortest = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shortest && before[head] === after[head]) head++;
  while (tail < shortest - head && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const middle = align(before.slice(head, before.length - tail), after.slice(head, after.length - tail));
  return signed(" ", before.slice(0, head)).concat(middle, signed(" ", before.slice(before.length - tail)));
}

function signed(sign, lines) {
  return lines.map((line) => [sign, line]);
}

/** Diffs by longest common subsequence. If the inputs are too large for that, reports all lines as replaced. */
function align(before, after) {
  const width = after.length + 1;
  if ((before.length + 1) * width > CELLS_MAX) return signed("-", before).concat(signed("+", after));
  const common = new Uint16Array((before.length + 1) * width);
  for (let old = before.length - 1; old >= 0; old--) {
    for (let now = after.length - 1; now >= 0; now--) {
      const at = old * width + now;
      common[at] =
        before[old] === after[now] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const lines = [];
  let [old, now] = [0, 0];
  while (old < before.length && now < after.length) {
    const at = old * width + now;
    if (before[old] === after[now]) {
      lines.push([" ", before[old++]]);
      now++;
    } else if (common[at + width] >= common[at + 1]) lines.push(["-", before[old++]]);
    else lines.push(["+", after[now++]]);
  }
  return lines.concat(signed("-", before.slice(old)), signed("+", after.slice(now)));
}
