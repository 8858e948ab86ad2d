// Finds the instances that were deregistered shortly before the page listed the current ones.

import { GONE_MS, isInstanceKey, ROOT } from "./instances.js";
import { range, unbase64 } from "./store.js";

const PAGES = 10; // of the audit log, so that a busy store is not read in full
const BATCH = 64; // reads in one transaction; members allow 128 by default

/** Returns [{key, value, at}] for the instances whose last change up to `revision` is a recent deletion. `value` is the
 *  last value, or null if it is compacted. The audit log has the times, so a deletion that it lacks is not found. */
export async function recentlyRemoved(store, revision) {
  const latest = new Map(); // key in base64 -> its latest change
  const request = { ...range({ prefix: ROOT }), max_revision: revision, since_ms: Date.now() - GONE_MS, only_readable: true };
  for (let page = 0; page < PAGES; page += 1) {
    const reply = await store.call("/v3/changes/list", request, { again: true });
    for (const change of reply.changes ?? []) if (!latest.has(change.key)) latest.set(change.key, change);
    request.next = reply.next;
    if (!reply.next) break;
  }
  const deletions = [...latest.values()].filter((change) => change.deleted && isInstanceKey(unbase64(change.key)));
  const found = [];
  for (let at = 0; at < deletions.length; at += BATCH) found.push(...(await withValues(store, deletions.slice(at, at + BATCH))));
  return found;
}

async function withValues(store, deletions) {
  const success = deletions.map(({ key, revision }) => ({
    request_range: { key, revision: Number(revision) - 1, serializable: true },
  }));
  const reply = await store.call("/v3/kv/txn", { success }, { again: true }).catch(() => null);
  return deletions.map(({ key, at_ms: at }, index) => {
    const kv = reply?.responses[index].response_range.kvs?.[0];
    return { key: unbase64(key), value: kv ? unbase64(kv.value) : null, at: Number(at) };
  });
}
