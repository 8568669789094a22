// Loads data for elements as they scroll into view, one request at a time, so that a long list causes little load.

import { paced } from "./api.js";

/** Returns `whenSeen(element, task)`, which queues `task` once `element` is visible. Tasks must not throw. */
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
