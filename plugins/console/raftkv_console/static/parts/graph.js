// Shows a metric's current value, with a small graph of the last two minutes.

import { el, svg } from "../lib/dom.js";
import { number } from "../lib/format.js";

export const WINDOW_MS = 120_000;
const SHORTEST_MS = 20_000;
const [WIDTH, HEIGHT] = [300, 60];

/** `points` are `[time, value]`, oldest first. A value of null leaves a gap. */
export function graph(title, unit, points) {
  const values = points.flatMap(([, value]) => (value === null ? [] : [value]));
  const highest = Math.max(0, ...values);
  const [now, latest] = points.at(-1) ?? [0, null];
  const window = Math.max(SHORTEST_MS, now - (points[0]?.[0] ?? now));
  const runs = [[]];
  for (const [time, value] of points) {
    if (value === null) runs.push([]);
    else
      runs.at(-1).push([WIDTH * (1 - (now - time) / window), HEIGHT - 1 - (value / (highest || 1)) * (HEIGHT - 8)]);
  }
  const shapes = runs
    .filter((run) => run.length)
    .map((run) => [
      svg("path", { class: "area", d: `M${run[0][0]} ${HEIGHT}L${run.join("L")}V${HEIGHT}z` }),
      svg("path", { class: "curve", d: `M${run.join("L")}h0` }),
    ]);
  const peak = values.length ? `peak ${number(highest)} in ${Math.round(window / 1000)} s` : "";
  return el(
    "section",
    { class: "card graph" },
    el("h2", {}, title),
    el(
      "p",
      {},
      el("span", { class: "figure" }, latest === null ? "–" : number(latest)),
      el("span", { class: "muted" }, latest === null ? (points.length ? "no writes" : "measuring") : unit),
      el("span", { class: "muted peak" }, peak),
    ),
    svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" }, shapes),
  );
}
