// The difference between two values, by lines.

import { h } from "./elements.js";
import { number } from "./text.js";

const DIFF_CELLS_MAX = 4_000_000;
const DIFF_LINES_MAX = 2000;

// Pairs of a sign (" ", "-" or "+") and a line, by the longest common subsequence.
/** @param {string} oldText @param {string} newText */
export function difference(oldText, newText) {
  const [before, after] = [oldText.split("\n"), newText.split("\n")];
  /** @type {[string[][], string[][]]} */
  const [head, tail] = [[], []];
  while (before.length && before.at(-1) === after.at(-1)) {
    after.pop();
    tail.push([" ", ...before.splice(-1)]);
  }
  while (head.length < before.length && before[head.length] === after[head.length]) {
    head.push([" ", before[head.length]]);
  }
  const [a, b] = [before.slice(head.length), after.slice(head.length)];
  // Without the table, all of `a` is removed and all of `b` is added.
  const fits = (a.length + 1) * (b.length + 1) <= DIFF_CELLS_MAX;
  const common =
    Array.from({ length: fits ? a.length + 1 : 0 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; fits && 0 <= i; i--) {
    for (let j = b.length - 1; 0 <= j; j--) {
      const skipping = Math.max(common[i + 1][j], common[i][j + 1]);
      common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : skipping;
    }
  }
  const middle = [];
  for (let i = 0, j = 0; i < a.length || j < b.length; ) {
    const prefersOld = () => !fits || j === b.length || common[i][j + 1] <= common[i + 1][j];
    if (fits && a[i] === b[j]) {
      middle.push([" ", a[i++]]);
      j++;
    } else if (i < a.length && prefersOld()) {
      middle.push(["-", a[i++]]);
    } else {
      middle.push(["+", b[j++]]);
    }
  }
  return [...head, ...middle, ...tail.reverse()];
}

// Changed lines, with three unchanged ones around them.
/** @param {string[][]} lines */
export function diffPanel(lines) {
  /** @param {string[]} item */
  const isChanged = ([sign]) => sign !== " ";
  if (!lines.some(isChanged)) return h("p.muted", "What is shown of the two values is equal.");
  /** @param {number} at */
  const isNear = (at) => lines.slice(Math.max(0, at - 3), at + 4).some(isChanged);
  const rows = [];
  for (let at = 0; at < lines.length; ) {
    const first = at++;
    while (!isNear(first) && at < lines.length && !isNear(at)) at++;
    const [sign, line] = lines[first];
    // A note about a single line would be no shorter than the line.
    rows.push(at - first === 1
      ? [{ "+": "ins", "-": "del" }[sign] ?? "span", `${sign} ${line}`]
      : ["span.omitted", `${number(at - first)} unchanged lines`]);
  }
  if (DIFF_LINES_MAX < rows.length) {
    const note = `The difference is longer. These were its first ${number(DIFF_LINES_MAX)} lines.`;
    rows.splice(DIFF_LINES_MAX, Infinity, ["span.omitted", note]);
  }
  return h("pre.diff", { tabindex: 0 }, rows.map(([tag, text]) => h(tag, text)));
}
