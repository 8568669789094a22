// Line icons on a 24 × 24 grid. They are decorative, and hidden from screen readers.

import { svg } from "../lib/dom.js";

const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const RING = circle(12, 12, 9);

const PATHS = {
  cluster: `${circle(12, 5.5, 2.5)}${circle(5, 18, 2.5)}${circle(19, 18, 2.5)}M10.5 8l-4 7.5M13.5 8l4 7.5M8 18h8`,
  keys: `${circle(8, 15.5, 4.5)}M11.5 12.5L20 4M16.5 7.5l3 3`,
  history: `${RING}M12 7v5l3.5 2`,
  live: "M2.5 12h4l3-8 5 16 3-8h4",
  locks: "M6 11h12a1 1 0 0 1 1 1v7a1 1 0 0 1-1 1H6a1 1 0 0 1-1-1v-7a1 1 0 0 1 1-1M8 11V8a4 4 0 0 1 8 0v3",
  usage: "M11 4a8.5 8.5 0 1 0 9 9h-9zM14.5 3.5a8.5 8.5 0 0 1 6 6h-6z",
  folder: "M3 7a2 2 0 0 1 2-2h4l2 3h8a2 2 0 0 1 2 2v7a2 2 0 0 1-2 2H5a2 2 0 0 1-2-2z",
  file: "M7 3h7l5 5v11a2 2 0 0 1-2 2H7a2 2 0 0 1-2-2V5a2 2 0 0 1 2-2M14 3v5h5",
  search: `${circle(10.5, 10.5, 6.5)}M15.5 15.5L20 20`,
  user: `${circle(12, 8, 4)}M4.5 20a8 7 0 0 1 15 0`,
  copy: "M10 9h9a1 1 0 0 1 1 1v9a1 1 0 0 1-1 1h-9a1 1 0 0 1-1-1v-9a1 1 0 0 1 1-1M5 15a1 1 0 0 1-1-1V5a1 1 0 0 1 1-1h9a1 1 0 0 1 1 1",
  ok: `${RING}M8 12.5l3 3 5-6.5`,
  note: `${RING}M12 11v5M12 8v.1`,
  warning: "M12 4l9.5 16h-19zM12 10v4M12 17v.1",
  critical: `${RING}M9 9l6 6M15 9l-6 6`,
};

export function icon(name) {
  return svg("svg", { class: "icon", viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d: PATHS[name] }));
}
