// Ranges of keys: reading them, and which of them the user may read.

import { call } from "./requests.js";
import { state } from "./state.js";

// Sorts after every key.
export const NO_END = "\u0100";

/** @param {string} prefix */
export function endOf(prefix) {
  let length = prefix.length;
  while (prefix[length - 1] === "\xff") length--;
  const stem = prefix.slice(0, length);
  if (!stem) return NO_END;
  return stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(length - 1) + 1);
}

/** @param {string} from @param {string} end */
export const bounds = (from, end) =>
  ({ key: btoa(from || "\0"), range_end: btoa(end === NO_END ? "\0" : end) });

/** @param {Json} kv @returns {KeyValue} */
export function decodeKeyValue(kv) {
  return {
    key: atob(kv.key),
    value: atob(kv.value ?? ""),
    created: Number(kv.create_revision ?? 0),
    revision: Number(kv.mod_revision),
    version: Number(kv.version ?? 0),
    lease: kv.lease && BigInt(kv.lease).toString(16),
  };
}

// Serializable, so that keys can be read on a learner and without a quorum.
/**
 * @param {Json} request
 * @param {AbortSignal} signal
 * @returns {Promise<{ kvs: KeyValue[], more: boolean, count: number }>}
 */
export async function range(request, signal) {
  const response = await call("kv/range", { ...request, serializable: true }, signal);
  const kvs = (response.kvs ?? []).map(decodeKeyValue);
  return { kvs, more: response.more, count: Number(response.count ?? 0) };
}

/** @param {string} role @param {AbortSignal} signal @returns {Promise<Permission[]>} */
export async function permissionsOf(role, signal) {
  const { perm = [] } = await call("auth/role/get", { role }, signal);
  return perm.map(({ permType = "READ", key = "", range_end = "" }) => {
    const [from, end] = [atob(key), atob(range_end)];
    return { type: permType, from, end: end === "\0" ? NO_END : end || `${from}\0` };
  });
}

// The parts of a prefix that the user may read, in order. The API refuses a range as a whole.
/** @param {string} prefix @param {AbortSignal} signal */
export async function readable(prefix, signal) {
  const { user, auth_revision: revision } = state.cluster;
  let ranges = [{ from: "", end: NO_END }];
  if (user && state.readable?.revision === revision) {
    ranges = state.readable.ranges;
  } else if (user) {
    /** @type {{ roles?: string[] }} */
    const { roles = [] } = await call("auth/user/get", { name: user }, signal);
    if (!roles.includes("root")) {
      const granted = (await Promise.all(roles.map((role) => permissionsOf(role, signal)))).flat();
      ranges = merged(granted.filter(({ type }) => type !== "WRITE"));
    }
    state.readable = { revision, ranges };
  }
  const last = endOf(prefix);
  return ranges
    .map(({ from, end }) => ({ from: from < prefix ? prefix : from, end: end < last ? end : last }))
    .filter(({ from, end }) => from < end);
}

/** @param {KeyRange[]} ranges */
function merged(ranges) {
  /** @type {KeyRange[]} */
  const disjoint = [];
  for (const { from, end } of ranges.toSorted((a, b) => (a.from < b.from ? -1 : 1))) {
    const last = disjoint.at(-1);
    if (!last || last.end < from) disjoint.push({ from, end });
    else if (last.end < end) last.end = end;
  }
  return disjoint;
}
