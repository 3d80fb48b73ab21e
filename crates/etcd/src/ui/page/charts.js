// The time line of the terms, and the charts of the load.

import { h } from "./elements.js";
import { state, update } from "./state.js";
import { clock, duration, latency, rate, size } from "./text.js";

// A line is interrupted where the member has missed a sample.
const SAMPLE_GAP_MS = 25_000;
const ELECTIONS_LISTED = 4;

// The member counts milliseconds since its start.
/** @param {number} memberMs */
const timeOf = (memberMs) => state.clusterAt - (state.cluster.now_ms - memberMs);

// One lane for each member that has led, and one for the times without a leader.
/** @param {number} spanMs */
export function timeline(spanMs) {
  const { terms, now_ms: now, members } = state.cluster;
  const periods = terms.map((term, at) => ({ ...term, end_ms: terms[at + 1]?.at_ms ?? now }));
  const shown = periods.filter(({ end_ms }) => now - spanMs < end_ms);
  const leaders = [...members.filter(({ votes }) => votes).map(({ name }) => name),
    ...shown.map(({ leader }) => leader).filter(Boolean)];
  /** @param {number} ms */
  const percent = (ms) => Math.min(100, (100 * (now - ms)) / spanMs);
  /** @param {Period} period */
  const bar = ({ term, leader, at_ms, end_ms }) => {
    const width = percent(at_ms) - percent(end_ms);
    return h(`span.${leader ? "good" : "bad"}`, {
      style: `right: ${percent(end_ms).toFixed(2)}%; width: ${width.toFixed(2)}%`,
      title: `Term ${term}, from ${clock(timeOf(at_ms))}, for ${duration(end_ms - at_ms)}`,
    }, leader && h("b", h("i", "term "), String(term)));
  };
  /** @param {string | null} name */
  const lane = (name) => [
    h("span.muted", name ?? "no leader"),
    h("div.lane", shown.filter(({ leader }) => leader === name).map(bar)),
  ];
  return h("section.card.terms", { "aria-label": "Terms and elections" },
    h("div.lanes", { "aria-hidden": true }, [...new Set(leaders), null].map(lane),
      h("span"), axis(spanMs)),
    h("ol.elections", elections(periods).slice(-ELECTIONS_LISTED).reverse().map(([ms, text]) =>
      h("li", h("time.muted", clock(timeOf(ms))), h("span", text)))));
}

// Pairs of a time and a sentence.
/** @param {Period[]} periods */
function elections(periods) {
  /** @type {[number, string][]} */
  const events = [];
  /** @type {Period | null} */
  let last = null;
  periods.forEach((period, at) => {
    const { term, leader, at_ms } = period;
    if (leader) {
      const gapMs = last ? at_ms - last.end_ms : 0;
      const length = gapMs < 10_000 ? latency(gapMs) : duration(gapMs);
      const gap = gapMs ? ` after ${length} without a leader` : "";
      const verb = last && last.leader !== leader ? `takes over from ${last.leader}` : "leads";
      events.push([at_ms, `Term ${term}: ${leader} ${verb}${gap}`]);
      last = period;
    } else if (at === periods.length - 1) {
      const text = last ? `${last.leader} no longer leads` : "No leader since the start";
      events.push([last?.end_ms ?? periods[0].at_ms, text]);
    }
  });
  return events;
}

/** @param {number} spanMs */
const axis = (spanMs) =>
  h("div.axis.muted", h("span", `${duration(spanMs)} ago`), h("span", "now"));

// The first line of a chart is its headline.
const CHARTS = [
  { title: "Writes", of: "all members", write: rate, lines: ["writes_per_s"] },
  { title: "Reads", of: "all members", write: rate, lines: ["reads_per_s"] },
  { title: "Write latency", of: "p99", write: latency, lines: ["write_p99_ms", "write_p50_ms"] },
  { title: "Read latency", of: "p99", write: latency, lines: ["read_p99_ms", "read_p50_ms"] },
  { title: "Disk sync", of: "slowest member", write: latency, lines: ["sync_mean_ms"] },
  { title: "Store in use", of: "largest", write: size, lines: ["store_bytes"] },
  { title: "Memory", of: "largest", write: size, lines: ["memory_bytes"] },
];

/** @param {number} spanMs */
export function charts(spanMs) {
  const { samples, recent, cursor, cluster: { now_ms: now, load } } = state;
  const older = samples.filter(({ at_ms }) => at_ms < (recent[0]?.at_ms ?? now));
  const points = [...older, ...recent, { at_ms: now, load }]
    .map(({ at_ms, load }) => ({ at_ms, load, x: 100 - (100 * (now - at_ms)) / spanMs }))
    .filter((point, at, all) => 0 <= (all[at + 1] ?? point).x);
  /** @param {Point} point */
  const distance = ({ x }) => Math.abs(x - 100 * (cursor ?? 1));
  const pointed = points.reduce((best, point) => (distance(point) < distance(best) ? point : best));
  return h("div.charts", CHARTS.map((kind) => chart(kind, points, pointed)));
}

/** @param {Chart} chart @param {Point[]} points @param {Point} pointed */
function chart({ title, of, write, lines }, points, pointed) {
  const peak = Math.max(0, ...points.map(({ load }) => load[lines[0]] ?? 0));
  /** @param {number} value */
  const y = (value) => (100 - (92 * value) / (peak || 1)).toFixed(1);
  /** @param {string} line */
  const runs = (line) => {
    /** @type {string[][][]} */
    const found = [];
    points.forEach(({ x, at_ms, load }, at) => {
      const before = points[at - 1];
      if (load[line] === null) return;
      if (!before || before.load[line] === null || SAMPLE_GAP_MS < at_ms - before.at_ms) {
        found.push([]);
      }
      found.at(-1)?.push([x.toFixed(2), y(load[line])]);
    });
    return found;
  };
  /** @param {string[][]} run */
  const stroke = (run) => `M${run.join("L")}h0`;
  /** @param {string[][]} run */
  const area = (run) => `M${run[0][0]},100L${run.join("L")}V100z`;
  const [value, median] = lines.map((line) => pointed.load[line]);
  /** @param {{ clientX: number, currentTarget: Element }} item */
  const onpointermove = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    update({ cursor: (clientX - left) / width });
  };
  return h("figure.card.chart",
    h("figcaption", h("span", title), h("span.muted", of)),
    h("p", h("strong", value === null ? "idle" : write(value)),
      median && h("span.muted", ` median ${write(median)}`)),
    h("svg", {
      viewBox: "0 0 100 101", preserveAspectRatio: "none", role: "img",
      "aria-label": `${title}: at most ${write(peak)}`,
      onpointermove, onpointerleave: () => update({ cursor: null }),
    },
    h("path.area", { d: runs(lines[0]).map(area).join("") }),
    lines.map((line, at) => h(`path.line${at}`, { d: runs(line).map(stroke).join("") })),
    state.cursor !== null && h("path.cursor", { d: `M${pointed.x},0V100` })),
    h("div.axis.muted", h("span", peak ? `peak ${write(peak)}` : ""),
      h("span", state.cursor === null ? "now" : clock(timeOf(pointed.at_ms)))));
}
