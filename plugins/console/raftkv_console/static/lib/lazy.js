// Loads data for elements as they scroll into view, one request at a time, so that a long list causes little load.

import { afterOutage, paced } from "./api.js";

/**
 * Returns `whenSeen(element, task, onError)`, which queues `task` once `element` is visible. If the task fails,
 * `onError` gets the error, and the task runs again after an outage.
 */
export function lazily(signal) {
  const tasks = new WeakMap();
  let queue = Promise.resolve();

  async function run(element) {
    if (signal.aborted || !element.isConnected) return;
    const { task, onError } = tasks.get(element);
    try {
      await paced(task, 0);
    } catch (error) {
      onError(error);
      afterOutage(error, () => observer.observe(element), signal);
    }
  }

  const observer = new IntersectionObserver((entries) => {
    for (const { target } of entries.filter((entry) => entry.isIntersecting)) {
      observer.unobserve(target);
      queue = queue.then(() => run(target));
    }
  });
  signal.addEventListener("abort", () => observer.disconnect());
  return (element, task, onError) => {
    tasks.set(element, { task, onError });
    observer.observe(element);
  };
}
