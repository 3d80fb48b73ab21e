// The view Usage: what fills the store, and what changes most.

import { h } from "./elements.js";
import { summary } from "./requests.js";
import { href } from "./routes.js";
import { state } from "./state.js";
import { count, number, oneLine, size } from "./text.js";
import {
  KEY_BYTES_MAX, empty, heading, keyText, loading, summaryKeyLink, table, withCode,
} from "./widgets.js";

/** @param {UsageData} data @param {AbortSignal} signal */
export async function loadUsage(data, signal) {
  const { key: prefix = "" } = state.route;
  const { revision, compact_revision, auth_revision } = state.cluster;
  const stamp = [revision, compact_revision, auth_revision].join();
  if (data.stamp === stamp) return;
  Object.assign(data, await summary(`usage?${btoa(prefix)}`, signal), { prefix, stamp });
}

// A link for the whole store, and one for each folder on the way to `prefix`.
/** @param {string} prefix */
function breadcrumbs(prefix) {
  let key = "";
  /** @param {string} part */
  const crumb = (part) => h("a.mono", { href: href("usage", { key: key += part }) }, oneLine(part));
  return h("nav.crumbs", { "aria-label": "Prefix" }, h("a", { href: href("usage") }, "All keys"),
    (prefix.match(/[^][^/]*\/?/g) ?? []).map(crumb));
}

/** @param {UsageData} data */
export function usageView({ prefix, total, revisions, largest, busiest }) {
  const shown = state.route.key ?? "";
  const title = [heading("Usage"), breadcrumbs(shown)];
  if (prefix !== shown) return [title, loading()];
  /** @param {Figures} figures */
  const weight = ({ bytes, older_bytes }) => bytes + older_bytes;
  /** @param {number} value @param {number} max @param {string} text */
  const meter = (value, max, text) =>
    [h("progress", { value, max, "aria-hidden": true }), ` ${text}`];
  /**
   * @param {string} name
   * @param {[string, Figures][]} rows
   * @param {string[]} headings
   * @param {(figures: Figures) => Child[]} cells
   * @param {string} none
   */
  const ranking = (name, rows, headings, cells, none) => {
    /** @param {[string, Figures]} item */
    const row = ([id, figures]) => {
      const key = atob(id);
      const isFolder = key.endsWith("/") && key !== prefix && key.length < KEY_BYTES_MAX;
      const link = isFolder
        ? h("a.mono", { href: href("usage", { key }) }, keyText(key))
        : summaryKeyLink(key);
      return { id, cells: [link, ...cells(figures)] };
    };
    return h("section.card", h("h2", name),
      rows.length ? table(["Prefix", ...headings], rows.map(row)) : empty(none));
  };
  return [
    title,
    h("p.muted", withCode(`${count(total.keys, "key")} of ${size(total.bytes)}, and ` +
      `${count(total.older_versions, "older version")} of about ${size(total.older_bytes)}, ` +
      "which `jangada compact` would remove.")),
    h("div.usage",
      ranking("What fills the store", largest, ["With history", "Now", "Keys"], (figures) => [
        meter(weight(figures), weight(total), size(weight(figures))),
        size(figures.bytes), number(figures.keys),
      ], "There are no keys here."),
      ranking(`What changed most in ${count(revisions, "revision")}`, busiest, ["Changes", "Keys"],
        ({ changes, keys }) => [meter(changes, total.changes, number(changes)), number(keys)],
        "Nothing here has changed lately.")),
  ];
}
