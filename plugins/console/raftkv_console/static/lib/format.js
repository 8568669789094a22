// Formats numbers, sizes and times for display.

const SIZES = ["KiB", "MiB", "GiB", "TiB", "PiB"];
const SPANS = [
  [86_400, "d"],
  [3600, "h"],
  [60, "min"],
];
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const times = new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });
const dates = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

export function number(value) {
  return (value < 100 ? short : whole).format(value);
}

export function count(value, noun, plural = `${noun}s`) {
  return `${number(value)} ${value === 1 ? noun : plural}`;
}

export function size(bytes) {
  if (bytes < 1024) return count(bytes, "byte");
  const power = Math.min(SIZES.length, Math.floor(Math.log2(bytes) / 10));
  return `${number(bytes / 1024 ** power)} ${SIZES[power - 1]}`;
}

export function span(seconds) {
  const [length, unit] = SPANS.find(([each]) => seconds >= 2 * each) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / length))} ${unit}`;
}

export function ago(date) {
  return `${span((Date.now() - date) / 1000)} ago`;
}

export function clock(date) {
  return times.format(date);
}

export function moment(date) {
  return dates.format(date);
}

/** Adds a full stop if it is missing, as in the node's error messages. */
export function sentence(text) {
  return /[.?!]$/.test(text) ? text : `${text}.`;
}
