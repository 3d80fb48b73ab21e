// The view Cluster: the verdict and the members.

import { charts, timeline } from "./charts.js";
import { h } from "./elements.js";
import { LATE_MS, backupOf, backupText, pageOf, problemsOf, verdict } from "./problems.js";
import { state, update } from "./state.js";
import { count, duration, number, rate, size } from "./text.js";
import { badge, choice, facts, notice } from "./widgets.js";

/** @type {Record<string, number>} */
const SPANS_MS = { "1 min": 60_000, "5 min": 300_000, "15 min": 900_000, "1 h": 3_600_000 };

export function clusterView() {
  const { cluster } = state;
  const { tone, text } = verdict();
  const fitting = Object.values(SPANS_MS).find((span) => cluster.now_ms <= span);
  const spanMs = state.spanMs ?? fitting ?? SPANS_MS["1 h"];
  const problems = state.failure ? [] : problemsOf(cluster);
  /** @param {Member} member */
  const card = (member) => memberCard(member, problems.find((one) => one.member === member));
  const chosen = Object.keys(SPANS_MS).find((name) => SPANS_MS[name] === spanMs);
  const backup = backupOf(cluster);
  return [
    h(`div.verdict.${tone}`, h("h1", text), h("p.muted", [
      `Term ${cluster.term}`,
      `revision ${number(cluster.revision)}`,
      count(cluster.keys, "key"),
      `cluster ${cluster.cluster}`,
      backup && backupText(backup),
    ].filter(Boolean).join(" · "))),
    h("div.notices", problems.map(notice)),
    h("ul.members", { "aria-label": "Members" }, cluster.members.map(card)),
    h("div.heading", h("h2", "Leaders and load"), choice("Period", Object.keys(SPANS_MS), chosen,
      (name) => update({ spanMs: SPANS_MS[name] }))),
    timeline(spanMs),
    charts(spanMs),
  ];
}

/** @param {Member} member */
function roleOf(member) {
  if (!member.is_reachable) return ["bad", member.has_started ? "unreachable" : "never seen"];
  if (member === state.cluster.leader) return ["good", "leader"];
  if (!member.votes) return ["plain", member.is_learner ? "learner" : "joining"];
  return state.cluster.leader ? ["info", "follower"] : ["warn", "no leader"];
}

/** @param {Member} member */
function progressOf(member) {
  const { report, behind, is_reachable, isCurrent, isLate, lags, report_age_ms: age } = member;
  const entries = `${isLate ? "Up to " : ""}${count(behind ?? 0, "entry", "entries")} behind`;
  if (!is_reachable) return ["bad", behind ? entries : "No connection"];
  if (!state.cluster.leader) return ["plain", "Waits for a leader"];
  if (member === state.cluster.leader) return ["good", `Leads term ${state.cluster.term}`];
  if (!isCurrent) return ["plain", report ? "No recent report" : "No report"];
  if (lags) return ["warn", entries];
  return ["plain", LATE_MS < age ? `Up to date ${duration(age)} ago` : "Up to date"];
}

/** @param {Member} member @param {Problem} [problem] */
function memberCard(member, problem) {
  const { id, name, report, isCurrent, is_reachable } = member;
  const [roleTone, role] = roleOf(member);
  const [tone, progress] = progressOf(member);
  const page = member !== state.cluster.own && is_reachable && pageOf(member);
  /** @param {(report: MemberReport) => string} write */
  const live = (write) => (isCurrent ? write(report) : "–");
  const frame = problem?.tone ?? tone;
  return h(`li.card.member.${frame}`, { "data-id": id, "data-name": name, "data-role": role },
    h("div.title",
      h("h2", page ? h("a", { href: page }, name) : name),
      member === state.cluster.own && h("span.muted", "this page"),
      badge(roleTone, role)),
    h(`p.progress.${tone}`, { title: report && `Applied: ${number(report.applied)}` }, progress),
    facts([
      ["Client writes", live(({ load }) => rate(load.writes_per_s))],
      ["Client reads", live(({ load }) => rate(load.reads_per_s))],
      ["Watchers", live((report) => number(report.watchers))],
      ["Store file", live((report) => size(report.store_file_bytes))],
      ["Memory", live(({ load }) => size(load.memory_bytes))],
      !member.isLate
        ? ["Running", live((report) => duration(report.uptime_ms + member.report_age_ms))]
        : ["Report", `${duration(member.report_age_ms)} ago`],
    ]),
    h("p.address.mono.muted", [member.client_urls[0] ?? member.peer_urls[0], id]
      .concat(report ? `v${report.version}` : []).map((text) => [h("span", text), " "])));
}
