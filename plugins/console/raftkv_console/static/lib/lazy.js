// Runs requests for what is scrolled into view, one after the other, so that a long list costs the node little.

import { paced } from "./api.js";

/** Returns `whenSeen(element, task)`. A task must handle its own failure. */
export function lazily(signal) {
  const tasks = new WeakMap();
  let queue = Promise.resolve();
  const observer = new IntersectionObserver((entries) => {
    for (const { target } of entries.filter((entry) => entry.isIntersecting)) {
      observer.unobserve(target);
      queue = queue.then(() => !signal.aborted && target.isConnected && paced(tasks.get(target), 0));
    }
  });
  signal.addEventListener("abort", () => observer.disconnect());
  return (element, task) => {
    tasks.set(element, task);
    observer.observe(element);
  };
}
