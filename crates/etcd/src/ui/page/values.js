// The formats in which a value is shown.

import { h } from "./elements.js";
import { INVISIBLE, beginning, escaped, hex, isJson, textOf, visible } from "./text.js";

// Longer values are cut, and deeper ones are shown as text, so that no value can hang the page.
export const VALUE_BYTES_MAX = 128 << 10;
const VALUE_DEPTH_MAX = 64;
const COLOURED_CHARACTERS_MAX = 64 << 10;

// Keeps numbers, strings and the order of fields as they are written, which `JSON.parse` does not.
// A node is the text of a scalar, or has `items`: pairs of a name, if any, and a node.
/** @param {string} text @returns {JsonNode} */
function parseJson(text) {
  if (!/^\s*[[{]/.test(text) || !isJson(text)) return null;
  /** @type {JsonNode} */
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|[[\]{}]|[^\s,:[\]{}"]+/g)?.reverse();
  /** @type {JsonNode} */
  const open = [{ items: [] }];
  while (tokens.length && open.length <= VALUE_DEPTH_MAX) {
    if ("]}".includes(tokens.at(-1))) {
      open.pop().close = tokens.pop();
      continue;
    }
    const name = open.at(-1).open === "{" ? tokens.pop() : null;
    const token = tokens.pop();
    const node = "[{".includes(token) ? { open: token, items: [] } : token;
    open.at(-1).items.push([name, node]);
    if (node.items) open.push(node);
  }
  return tokens.length ? null : open[0].items[0][1];
}

/** @param {JsonNode} node @param {string} [indent] @returns {string} */
function asJson(node, indent = "") {
  if (!node.items?.length) return node.items ? node.open + node.close : node;
  /** @param {[string | null, JsonNode]} item */
  const line = ([name, item]) =>
    `${indent}  ${name ? `${name}: ` : ""}${asJson(item, `${indent}  `)}`;
  return `${node.open}\n${node.items.map(line).join(",\n")}\n${indent}${node.close}`;
}

// A string loses its quotes only if YAML cannot take it for anything else.
/** @param {JsonNode} node @param {string} [indent] @returns {string} */
function asYaml(node, indent = "") {
  const isPlain = /^"(?!(?:true|false|null|yes|no|on|off|y|n)")[a-z/][\w./-]*"$/i;
  if (!node.items?.length) return isPlain.test(node) ? node.slice(1, -1) : asJson(node);
  /** @param {[string | null, JsonNode]} item */
  const line = ([name, item]) => {
    const gap = name && item.items?.length ? `\n${indent}  ` : " ";
    return `${name ? `${asYaml(name)}:` : "-"}${gap}${asYaml(item, `${indent}  `)}`;
  };
  return node.items.map(line).join(`\n${indent}`);
}

/** @param {string} bytes */
function asHex(bytes) {
  /** @param {string} row @param {number} index */
  const line = (row, index) => {
    const codes = Array.from(row, (byte) => hex(byte.charCodeAt(0), 2)).join(" ");
    return `${hex(index * 16, 6)}  ${codes.padEnd(47)}  ${row.replace(/[^ -~]/g, ".")}`;
  };
  return (bytes.match(/[^]{1,16}/g) ?? []).map(line).join("\n");
}

// The formats that fit a value, the best first, each with a function that writes it.
/** @param {KeyValue} value @returns {Record<string, () => string>} */
export function formatsOf({ value, object }) {
  const bytes = beginning(value, VALUE_BYTES_MAX);
  const text = textOf(bytes);
  const plain = { Text: () => visible(bytes), Hex: () => asHex(value.slice(0, VALUE_BYTES_MAX)) };
  const isBinary = text === null || text.includes("\0");
  const node = parseJson(object ?? (isBinary ? "" : text));
  /** @param {(node: JsonNode) => string} write */
  const written = (write) => () => write(node).replace(INVISIBLE, escaped);
  if (node && object) return { YAML: written(asYaml), JSON: written(asJson), Hex: plain.Hex };
  if (isBinary) return { Hex: plain.Hex, Text: plain.Text };
  if (node) return { JSON: written(asJson), YAML: written(asYaml), ...plain };
  return /^(---|[\w.-]+:( .*)?)\n/m.test(text) ? { YAML: plain.Text, ...plain } : plain;
}

const SYNTAX = new RegExp([
  /(?<name>(?:"(?:[^"\\\n]|\\.){0,200}"|(?<![^\s])[\w./-]{1,200})(?=:(?:\s|$)))/,
  /(?<string>"(?:[^"\\\n]|\\.){0,2000}")/,
  /(?<literal>(?<= )(?:-?\d[\d.eE+-]*|true|false|null)(?=,?$))/,
  /(?<comment>(?<![^\s])#.*)/,
].map((part) => part.source).join("|"), "gm");

/** @param {string} text */
export function coloured(text) {
  if (COLOURED_CHARACTERS_MAX < text.length) return text;
  const parts = [];
  let done = 0;
  for (const { 0: token, index, groups = {} } of text.matchAll(SYNTAX)) {
    const kind = Object.keys(groups).find((name) => groups[name]);
    parts.push(text.slice(done, index), h(`span.${kind}`, token));
    done = index + token.length;
  }
  return [...parts, text.slice(done)];
}
