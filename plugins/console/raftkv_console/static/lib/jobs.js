// Recognises the records of the Python client's schedulers, as its `contrib/job_record_parsing.py` does.

import { moment } from "./format.js";

const PICKLED_JOB = /^(inf|\d{1,12}\.\d+)\n\x80/;
const OFFERED_JOBS = /^inf\n\["/;

/** Summarizes an APScheduler job record in one line. Returns null for any other value. */
export function describeJob(value) {
  const [, next] = value.match(PICKLED_JOB) ?? [];
  if (next === undefined) return null;
  return next === "inf" ? "a job, paused" : `a job, next run ${moment(new Date(1000 * next))}`;
}

/** Whether a write is a scheduler's bookkeeping, including the deletion of a one-off job when it runs. */
export function isRoutine({ seen, wanted }) {
  if (OFFERED_JOBS.test(wanted.value ?? seen.value)) return true;
  if (wanted.value === null) return PICKLED_JOB.test(seen.value) && seen.value.includes("DateTrigger");
  return PICKLED_JOB.test(wanted.value) || /^\{"last_run_at": ?"[^"]*", ?"total_run_count"/.test(wanted.value);
}
