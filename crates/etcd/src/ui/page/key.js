// One key: its value and its history.

import { diffPanel, difference } from "./difference.js";
import { change, editor } from "./editor.js";
import { h } from "./elements.js";
import { range } from "./ranges.js";
import { Refusal, send, summary } from "./requests.js";
import { adjust, href } from "./routes.js";
import { state } from "./state.js";
import { KUBERNETES_MAGIC, beginning, number, oneLine, size } from "./text.js";
import { VALUE_BYTES_MAX, coloured, formatsOf } from "./values.js";
import { KEY_BYTES_MAX, badge, button, choice, empty, facts, leaseLink } from "./widgets.js";

const HISTORY_PAGE = 10;

// Adds `object` to a version that holds an object of Kubernetes: the member's JSON of it.
/** @param {KeyValue | undefined} kv @param {number} revision @param {AbortSignal} signal */
async function withObject(kv, revision, signal) {
  if (!kv?.value.startsWith(KUBERNETES_MAGIC) || KEY_BYTES_MAX < kv.key.length) return kv;
  const response = await send(`data/object/${revision}?${btoa(kv.key)}`, null, signal);
  return { ...kv, object: await response.text() };
}

// The versions of a key, the newest first and without values, and the values of two of them.
/**
 * @param {SelectedKey | undefined} known
 * @param {AbortSignal} signal
 * @returns {Promise<SelectedKey>}
 */
export async function loadKey(known, signal) {
  const { key = "" } = state.route;
  try {
    return await loadVersions(known && known.key === key ? known.values : [], signal);
  } catch (error) {
    if (!(error instanceof Refusal && /permission denied/.test(error.message))) throw error;
    return { key, isDenied: true, versions: [], values: [] };
  }
}

/**
 * @param {(KeyValue | undefined)[]} knownValues
 * @param {AbortSignal} signal
 * @returns {Promise<SelectedKey>}
 */
async function loadVersions(knownValues, signal) {
  const { key = "", rev, base, depth } = state.route;
  /** @param {number} revision @param {boolean} keys_only */
  const read = async (revision, keys_only) =>
    (await range({ key: btoa(key), revision, keys_only }, signal)).kvs[0];
  const newest = await read(0, true);
  /** @type {{ versions: Version[], more?: boolean, compacted: number, is_compacted?: boolean }} */
  const { versions, more, compacted, is_compacted: isCompacted } = key.length <= KEY_BYTES_MAX
    ? await summary(`versions/${Number(depth) || HISTORY_PAGE}?${btoa(key)}`, signal)
    : { versions: newest ? [newest] : [], compacted: state.cluster.compact_revision };

  // A compaction keeps the version that was current at its revision, but only under that revision.
  /** @param {number | string | undefined} wanted */
  const valueAt = async (wanted) => {
    const revision = Number(wanted);
    const at = Math.max(revision, compacted);
    const found = knownValues.find((value) => value?.revision === revision) ??
      (revision && await withObject(await read(at, false), at, signal));
    return found && found.revision <= revision ? found : undefined;
  };
  const puts = versions.filter(({ is_deletion }) => !is_deletion);
  const shown = await valueAt(rev ?? newest?.revision);
  const preceding = shown && puts.find(({ revision }) => revision < shown.revision);
  const before = await valueAt(base ?? preceding?.revision);
  const isGone = Number(rev) < compacted;
  return { key, newest, versions, more, values: [shown, before], isCompacted, isGone };
}

// Formats and compares values only when they change, not for each frame.
/** @param {SelectedKey} key @param {Panel} [known] */
export function valuePanels({ values: [shown, before] }, known) {
  const stamp = [shown?.key, shown?.revision, before?.revision, state.route.format].join();
  if (!shown || known?.stamp === stamp) return shown && known;
  const formats = formatsOf(shown);
  const names = Object.keys(formats);
  const format = names.find((name) => name === state.route.format) ?? names[0];
  const text = formats[format]();
  const isStructured = format === "JSON" || format === "YAML";
  const value = h(`pre.value.${format}`, { tabindex: 0 }, isStructured ? coloured(text) : text);
  const earlier = before && formatsOf(before);
  const write = earlier && (earlier[format] ?? earlier.Text ?? earlier.YAML);
  const diff = write && diffPanel(difference(write(), text));
  const isWhole = shown.value.length <= VALUE_BYTES_MAX || (shown.object && isStructured);
  return { stamp, names, format, value, diff, isWhole };
}

/** @param {SelectedKey} key */
function versionList({ versions, more, isCompacted, newest, values: [shown] }) {
  const depth = Number(state.route.depth) || HISTORY_PAGE;
  /** @param {Version} version */
  const item = ({ revision, is_deletion }) => h("li", { "data-id": revision }, is_deletion
    ? h("span.muted", `deleted at ${number(revision)}`)
    : h("a", {
      href: href("keys", { ...state.route, view: null, base: null, edit: null,
        rev: revision === newest?.revision ? null : revision }),
      "aria-current": revision === shown?.revision ? "true" : null,
    }, number(revision)));
  return versions.length && [
    h("h3", "History, by revision"),
    h("ol.versions", versions.map(item),
      more ? h("li", button("Older", () => adjust({ depth: 2 * depth })))
        : isCompacted && h("li.muted", "Older ones are compacted.")),
  ];
}

/** @param {SelectedKey} key */
function absence({ isDenied, isGone }) {
  const { rev } = state.route;
  if (isDenied) return "Your roles may not read this key.";
  if (isGone) return `Revision ${rev} is compacted, so its value is gone.`;
  return rev ? `Revision ${rev} has no such key.` : "This key does not exist.";
}

/** @param {SelectedKey} selected @param {Panel} [panel] */
export function keyDetail(selected, panel) {
  const { key, newest, versions, values: [shown, before] } = selected;
  const { find, edit } = state.route;
  const title = [
    h("a.back", { href: href("keys", { find }) }, "← All keys"),
    h("h2.mono", oneLine(beginning(key, 2048))),
  ];
  if (!shown || !panel) return [title, empty(absence(selected)), versionList(selected)];
  if (edit && state.cluster.may_write) return [title, editor(shown)];

  const isNewest = shown.revision === newest?.revision;
  const remove = () => confirm(`Delete ${oneLine(key)}?`) &&
    change(shown, () => ({ request_delete_range: { key: btoa(key) } }), { find });
  /** @param {Version} version */
  const option = ({ revision }) => h("option", {
    "data-id": revision, value: revision, selected: revision === before?.revision ? "" : null,
  }, number(revision));
  /** @param {{ target: HTMLSelectElement }} event */
  const compare = ({ target }) => adjust({ base: target.value });
  const others =
    versions.filter(({ revision, is_deletion }) => !is_deletion && revision !== shown.revision);
  return [
    title,
    facts([
      ["Revision", [number(shown.revision), " ",
        !isNewest && badge("warn", newest ? "not the newest" : "deleted since")]],
      ["Version", number(shown.version)],
      ["Create revision", number(shown.created)],
      ["Size", size(shown.value.length)],
      shown.lease && ["Lease", leaseLink(shown.lease)],
    ]),
    h("div.heading", choice("Format", panel.names, panel.format, (format) => adjust({ format })),
      state.cluster.may_write && isNewest && h("div.actions",
        button("Edit", () => adjust({ rev: shown.revision, edit: "value" })),
        button("Delete", remove, { class: "danger", disabled: state.isSaving ? "" : null }))),
    shown.value ? panel.value.cloneNode(true) : empty("The value is empty."),
    !panel.isWhole && h("p.muted", `Only the first ${size(VALUE_BYTES_MAX)} are shown.`),
    versionList(selected),
    before && [
      h("h3", h("label", "Difference from revision ",
        h("select", { "data-id": `${before.revision} ${shown.revision}`,
          onchange: compare }, others.map(option)),
        ` to ${number(shown.revision)}`)),
      panel.diff?.cloneNode(true),
    ],
  ];
}
