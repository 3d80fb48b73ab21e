// The small parts that all views share.

import { h } from "./elements.js";
import { adjust, href } from "./routes.js";
import { state } from "./state.js";
import { beginning, oneLine } from "./text.js";

// A member's summaries cut keys at this length.
export const KEY_BYTES_MAX = 4096;

/** @param {string} key */
export const keyText = (key) => oneLine(beginning(key, 512));
/** @param {string} key @param {number} [rev] */
export const keyLink = (key, rev) =>
  h("a.mono", { href: href("keys", { key, rev }) }, keyText(key));
// A key from a summary is no link if it may have been cut.
/** @param {string} key */
export const summaryKeyLink = (key) =>
  (key.length < KEY_BYTES_MAX ? keyLink(key) : h("span.mono", keyText(key)));
/** @param {string} id */
export const leaseLink = (id) => h("a.mono", { href: href("leases", { find: id }) }, id);
/** @param {string} tone @param {string} text */
export const badge = (tone, text) => h(`span.badge.${tone}`, text);
/** @param {...Child} text */
export const empty = (...text) => h("p.empty", text);
export const loading = () => !state.error && empty("Loading…");
/** @param {(Child[] | undefined | "")[]} pairs */
export const facts = (pairs) =>
  h("dl", pairs.map((pair) => pair && h("div", h("dt", pair[0]), h("dd", pair[1]))));

// Text between backticks is a command. Only for the page's own sentences.
/** @param {string} text */
export const withCode = (text) =>
  text.split("`").map((part, at) => (at % 2 ? h("code", part) : part));

/** @param {Problem} problem */
export const notice = ({ tone, what, remedy, links }) =>
  h(`p.notice.${tone}`, h("strong", what), " ", withCode(remedy ?? ""), links);

/** @param {Child} text @param {() => unknown} onclick @param {Attributes} [attributes] */
export function button(text, onclick, attributes = {}) {
  return h("button", { type: "button", onclick, ...attributes }, text);
}

/**
 * @param {string} label
 * @param {string[]} options
 * @param {string | undefined} chosen
 * @param {(option: string) => unknown} choose
 */
export function choice(label, options, chosen, choose) {
  /** @param {string} text */
  const option = (text) => button(text, () => choose(text), { "aria-pressed": text === chosen });
  return h("div.choice", { role: "group", "aria-label": label }, options.map(option));
}

// On a narrow screen each row is a block, and each cell has its heading before it.
/** @param {string[]} headings @param {TableRow[]} rows */
export function table(headings, rows) {
  /** @param {Child} content @param {number} at */
  const cell = (content, at) => h("td", { "data-label": headings[at] }, h("div", content));
  return h("table",
    h("thead", h("tr", headings.map((heading) => h("th", { scope: "col" }, heading)))),
    h("tbody", rows.map(({ id, cells }) => h("tr", { "data-id": id }, cells.map(cell)))));
}

const TYPING_MS = 200;
/** @type {number | undefined} */
let typing;

/** @param {string} label */
export function searchField(label) {
  /** @param {{ target: HTMLInputElement }} item */
  const oninput = ({ target }) => {
    clearTimeout(typing);
    typing = setTimeout(() => target.isConnected && adjust({ find: target.value }), TYPING_MS);
  };
  const value = state.route.find ?? "";
  return h("input", { type: "search", "aria-label": label, placeholder: label, value, oninput });
}

/** @param {string} title @param {...Child} controls */
export const heading = (title, ...controls) => h("div.heading", h("h1", title), controls);
