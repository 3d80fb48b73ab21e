// The view Keys: the tree and the search.

import { editor } from "./editor.js";
import { h } from "./elements.js";
import { keyDetail, loadKey, valuePanels } from "./key.js";
import { bounds, endOf, range, readable } from "./ranges.js";
import { summary } from "./requests.js";
import { go, href } from "./routes.js";
import { reload, render, state } from "./state.js";
import { beginning, bytesOf, count, number, oneLine } from "./text.js";
import { button, empty, heading, loading, searchField, withCode } from "./widgets.js";

const FOLDER_PAGE = 50;
const FOLDER_DEPTH_MAX = 32;

// The first keys and folders directly below a prefix. Skips over the keys of each folder, so the
// cost depends on what is shown and not on the size of the store.
/** @param {string} prefix @param {number} limit @param {AbortSignal} signal */
async function listFolder(prefix, limit, signal) {
  /** @type {FolderEntry[]} */
  const entries = [];
  for (let { from, end } of await readable(prefix, signal)) {
    while (from < end && entries.length <= limit) {
      const request = { ...bounds(from, end), limit: FOLDER_PAGE + 1, keys_only: true };
      const { kvs, more } = await range(request, signal);
      for (const { key } of kvs) {
        const slash = key.indexOf("/", prefix.length);
        const path = slash < 0 ? key : key.slice(0, slash + 1);
        if (entries.at(-1)?.path !== path) entries.push({ path, isFolder: 0 <= slash, keys: 0 });
        entries[entries.length - 1].keys += 1;
      }
      if (!more) break;
      const last = entries[entries.length - 1];
      from = `${kvs[kvs.length - 1].key}\0`;
      if (last.isFolder) {
        const after = endOf(last.path) < end ? endOf(last.path) : end;
        last.keys += (await range({ ...bounds(from, after), count_only: true }, signal)).count;
        from = after;
      }
    }
  }
  return { prefix, limit, entries: entries.slice(0, limit), more: limit < entries.length };
}

// Takes from `known` the folders that it has. A folder opens by itself if it is the only entry, or
// holds the selected key.
/**
 * @param {string} prefix
 * @param {Folder | undefined} known
 * @param {AbortSignal} signal
 * @param {number} [depth]
 * @returns {Promise<Folder>}
 */
async function listTree(prefix, known, signal, depth = 0) {
  const limit = state.folders.get(prefix) || FOLDER_PAGE;
  const folder = known && known.limit === limit ? known : await listFolder(prefix, limit, signal);
  /** @param {FolderEntry} entry */
  const withContent = async (entry) => {
    const { path, isFolder } = entry;
    const opens = isFolder && (folder.entries.length === 1 || state.route.key?.startsWith(path));
    if (opens && depth < FOLDER_DEPTH_MAX && !state.folders.has(path)) {
      state.folders.set(path, FOLDER_PAGE);
    }
    const isOpen = isFolder && state.folders.get(path);
    const open = isOpen ? await listTree(path, entry.open, signal, depth + 1) : undefined;
    return { ...entry, open };
  };
  return { ...folder, entries: await Promise.all(folder.entries.map(withContent)) };
}

// The API finds only prefixes, so the member has a search of its own for the page.
/** @param {string} text @param {AbortSignal} signal */
async function search(text, signal) {
  const { keys, examined, more } = await summary(`search?${btoa(bytesOf(text))}`, signal);
  return { text, keys: keys.map(atob), examined, more };
}

/** @param {KeysData} data @param {AbortSignal} signal */
export async function loadKeys(data, signal) {
  const { key, find } = state.route;
  const stamp = [state.cluster.revision, state.cluster.auth_revision].join();
  if (data.stamp === stamp) return;
  data.selected = key ? await loadKey(data.selected, signal) : undefined;
  data.panel = data.selected && valuePanels(data.selected, data.panel);
  render();
  // After a click, only what is new is loaded, so that it appears at once. The rest follows.
  const known = data.stamp === null ? data.tree : undefined;
  if (!find) data.tree = await listTree("", known, signal);
  else data.found = await search(find, signal);
  data.stamp = known && !find ? "" : stamp;
}

/** @param {KeysData} data */
export function keysView({ tree, found, selected, panel }) {
  const { key, find, edit } = state.route;
  const create = state.cluster.may_write &&
    button("New key", () => go("keys", { find, edit: "new" }));
  const list = find ? found && matchList(found) : tree && (tree.entries.length
    ? folderList(tree)
    : empty(withCode(state.cluster.user
      ? "There are no keys that your roles may read."
      : "There are no keys yet. Write one: `jangada put greeting hello`")));
  /** @type {Child} */
  let detail = empty("Choose a key to see its value and its history.");
  if (edit === "new" && create) detail = editor({ key: "", value: "", revision: 0 });
  else if (key) detail = selected && selected.key === key ? keyDetail(selected, panel) : loading();
  return [
    heading("Keys", searchField("Search keys"), create),
    h(`div.browser${key || edit ? ".chosen" : ""}`,
      h("nav.card.tree", { "aria-label": "Keys" }, list || loading()),
      h("section.card.detail", { "data-id": key }, detail)),
  ];
}

/** @param {string} key @param {string} label */
function keyItem(key, label) {
  const target = href("keys", { find: state.route.find, key });
  const current = key === state.route.key ? "true" : null;
  const text = oneLine(beginning(label, 512)) || "(this prefix)";
  return h("li", { "data-id": key }, h("a.mono", { href: target, "aria-current": current }, text));
}

/** @param {Folder} folder @returns {Element} */
function folderList({ prefix, entries, more }) {
  /** @param {string} path @param {number} limit */
  const show = (path, limit) => {
    state.folders.set(path, limit);
    reload();
  };
  /** @param {FolderEntry} entry */
  const item = ({ path, isFolder, keys, open }) => {
    if (!isFolder) return keyItem(path, path.slice(prefix.length));
    const label = [h("span.mono", oneLine(beginning(path.slice(prefix.length), 512))), " ",
      h("span.muted", number(keys))];
    return h("li", { "data-id": path },
      button(label, () => show(path, open ? 0 : FOLDER_PAGE), { "aria-expanded": Boolean(open) }),
      open && folderList(open));
  };
  return h("ul", entries.map(item),
    more && h("li.more", button("Show more", () => show(prefix, 2 * entries.length))));
}

/** @param {Matches} matches */
function matchList({ keys, examined, more }) {
  const matches = count(keys.length, "match", "matches");
  const status = more ? `The first ${matches}` : `${matches} among ${count(examined, "key")}`;
  return [h("p.muted", status), h("ul", keys.map((key) => keyItem(key, key)))];
}
