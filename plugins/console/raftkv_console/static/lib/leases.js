// Reads what the list of leases lacks: each lease's keys, and who uses it.

import { get } from "./api.js";
import { field } from "./bytes.js";

const LEASES_PER_UPDATE = 10;
const AGE_MS_MAX = 30_000;
const PAGE_LEASES = 1000;

/** Fetches all leases of a user who is no admin. */
export async function readOwnLeases(signal) {
  let page = await get("/v1/leases", { limit: PAGE_LEASES }, signal);
  const leases = page.leases;
  while (page.next) {
    page = await get(page.next, {}, signal);
    leases.push(...page.leases);
  }
  return leases;
}

/**
 * Fetches `{keys, writer}` for a lease. The API does not name its owner. The writer of its first key is that owner, or
 * an admin.
 */
async function readContents(lease, signal) {
  const keys = (await get(`/v1/leases/${lease}`, {}, signal)).keys.map((row) => field(row, "key"));
  if (!keys.length) return { keys };
  const { rows } = await get("/v1/kv", { start: keys[0], end: `${keys[0]}\0` }, signal);
  return { keys, writer: rows[0]?.writer };
}

/** The keys and writers of the listed leases. Each needs requests of its own, so only a few are fetched at a time. */
export class LeaseContents {
  #known = new Map();

  of(lease) {
    return this.#known.get(lease);
  }

  /** Forgets the leases that are no longer `listed`, and fetches some of those that are new or were fetched long ago. */
  async update(listed, signal) {
    const ids = listed.map(({ lease }) => lease);
    this.#known = new Map([...this.#known].filter(([lease]) => ids.includes(lease)));
    const readAt = (lease) => this.of(lease)?.time ?? -AGE_MS_MAX;
    const due = ids.filter((lease) => performance.now() - readAt(lease) >= AGE_MS_MAX);
    for (const lease of due.sort((one, other) => readAt(one) - readAt(other)).slice(0, LEASES_PER_UPDATE)) {
      try {
        this.#known.set(lease, { ...(await readContents(lease, signal)), time: performance.now() });
      } catch (error) {
        // The lease may have ended since it was listed, and a rate limit only postpones these details.
        if (error.status === 429) return;
        if (error.code !== "lease_not_found") throw error;
      }
    }
  }
}
