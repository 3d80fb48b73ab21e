// The view Watch: changes as they happen.

import { h } from "./elements.js";
import { bounds, decodeKeyValue, readable } from "./ranges.js";
import { Refusal, refusal, send } from "./requests.js";
import { isRunning, state, update } from "./state.js";
import { bytesOf, clock, count, number, preview } from "./text.js";
import { badge, empty, heading, keyLink, loading, searchField, table } from "./widgets.js";

const EVENTS_SHOWN = 100;
// No reader follows more, and each event costs the member its translation to JSON. Beyond these
// limits the page ends its watch, and starts another after the view's pause.
const EVENTS_PER_SECOND_MAX = 100;
const WATCH_BYTES_PER_SECOND_MAX = 1 << 20;

/** @param {Response} response */
async function* linesOf(response) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (let piece; !(piece = await reader.read()).done; ) {
      const lines = (rest + piece.value).split("\n");
      rest = lines.pop() ?? "";
      yield* lines;
    }
  } finally {
    reader.cancel().catch(() => {}); // The stream has failed already.
  }
}

// Each range has a position, `next`: the first revision whose changes the page has not shown. A new
// watch goes on there, so a broken connection or a pause loses nothing.
/**
 * @param {WatchData} data
 * @param {WatchPosition} position
 * @param {(row: Partial<WatchRow>) => void} add
 */
function startOf(data, position, add) {
  // After a flood of changes, only the latest are worth fetching.
  const latest = data.isFlooded ? state.cluster.revision - EVENTS_SHOWN : 0;
  if (position.next && position.next < latest) {
    add({ skipped: [position.next, latest - 1], reason: "too many changes" });
    position.next = latest;
  }
  return position.next;
}

/** @param {WatchData} data @param {AbortSignal} signal */
export async function loadWatch(data, signal) {
  const prefix = bytesOf(state.route.find ?? "");
  if (data.prefix !== prefix) {
    Object.assign(data, { prefix, events: [], positions: [], serial: 0, isOpen: false });
  }
  const ranges = await readable(prefix, signal);
  /** @param {WatchRow} row */
  const isReadable = ({ key }) => !key || ranges.some(({ from, end }) => from <= key && key < end);
  data.events = data.events.filter(isReadable);
  if (!ranges.length) throw new Refusal("your roles may read no key with this prefix");
  if (!isRunning()) return;
  /** @param {any} event */
  const add = (event) => {
    data.events.unshift({ ...event, id: data.serial++, time: Date.now() });
    data.events.splice(EVENTS_SHOWN);
  };

  const positions = ranges.map(({ from, end }) =>
    data.positions.find((known) => known.from === from && known.end === end) ?? { from, end });
  /** @param {WatchPosition} position @param {number} at */
  const request = (position, at) => JSON.stringify({ create_request: {
    ...bounds(position.from, position.end), watch_id: at + 1, progress_notify: true,
    start_revision: startOf(data, position, add),
  } });
  const body = positions.map(request).join("\n");
  Object.assign(data, { positions, isFlooded: false });

  let second = { began: 0, events: 0, bytes: 0 };
  for await (const line of linesOf(await send("v3/watch", body, signal))) {
    const { result, error } = JSON.parse(line);
    const position = positions[Number(result?.watch_id) - 1];
    const compacted = Number(result?.compact_revision ?? 0);
    if (compacted) {
      add({ skipped: [position.next, compacted - 1], reason: "compacted" });
      position.next = compacted;
      return;
    }
    if (error || result.canceled) throw refusal(error?.message ?? result.cancel_reason);

    const events = result.events ?? [];
    for (const { type = "PUT", kv } of events.slice(-EVENTS_SHOWN)) {
      const { key, value, revision } = decodeKeyValue(kv);
      add({ type, key, revision, value: preview(value) });
    }
    // The confirmation of a resumed watch precedes the changes that it has missed.
    const seen = events.at(-1)?.kv.mod_revision ?? result.header.revision;
    if (position && !(result.created && position.next)) position.next = Number(seen) + 1;
    data.isOpen = true;
    update({ error: null });

    if (second.began + 1000 < Date.now()) second = { began: Date.now(), events: 0, bytes: 0 };
    second.events += events.length;
    second.bytes += line.length;
    data.isFlooded =
      EVENTS_PER_SECOND_MAX < second.events || WATCH_BYTES_PER_SECOND_MAX < second.bytes;
    if (data.isFlooded) return;
  }
}

/** @param {WatchData} data */
export function watchView({ events, isOpen }) {
  const current = state.cluster.members.filter(({ isCurrent }) => isCurrent);
  /** @param {"watchers" | "slow_watchers"} field */
  const total = (field) => current.reduce((sum, { report }) => sum + report[field], 0);
  /** @param {WatchRow} row */
  const row = ({ id, time, skipped, reason, revision, type, key, value }) => ({
    id,
    cells: skipped
      ? [clock(time), "", badge("warn", "skipped"), h("span.muted",
        `revisions ${skipped.map(number).join(" to ")}`), reason]
      : [clock(time), number(revision), badge(type === "PUT" ? "info" : "bad", type.toLowerCase()),
        keyLink(key, type === "PUT" ? revision : revision - 1), h("code", value)],
  });
  return [
    heading("Watch", searchField("Prefix of keys")),
    h("p.muted", `The cluster has ${count(total("watchers"), "watcher")}, ` +
      `${number(total("slow_watchers"))} of them behind. ` +
      `Above ${EVENTS_PER_SECOND_MAX} changes a second this page skips some.`),
    h("section.card.events", events?.length
      ? table(["Time", "Revision", "Change", "Key", "Value"], events.map(row))
      : state.isPaused ? empty("Resume the updates to watch.")
        : isOpen ? empty("Watching. Changes appear here as they happen.") : loading()),
  ];
}
