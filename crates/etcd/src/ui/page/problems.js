// What is wrong with the cluster, and what to do about it.

import { h } from "./elements.js";
import { Refusal } from "./requests.js";
import { state } from "./state.js";
import { clock, count, duration, latency, listed, number, size } from "./text.js";
import { notice } from "./widgets.js";

const DAY_S = 86_400;
// A member reports every ten seconds even while no page is open.
const REPORT_AGE_MS_MAX = 25_000;
// After this long all members know that a page is open, and report twice a second.
const NOTICED_MS = 12_000;
export const LATE_MS = 3000;
// In ten minutes. A rolling restart of five members causes as many.
const ELECTIONS_MAX = 5;

/** @param {Member[]} members */
const namesOf = (members) => listed(members.map(({ name }) => name));
/** @param {Member[]} members */
const isOrAre = (members) => `${namesOf(members)} ${members.length === 1 ? "is" : "are"}`;

// Adds what follows from the facts to the member's response.
/** @param {ClusterResponse} cluster @returns {Cluster} */
export function assess(cluster) {
  const { members, load } = cluster;
  /** @param {Member} member */
  const isNamed = ({ id, name }) => name !== id;
  members.sort((a, b) =>
    Number(isNamed(b)) - Number(isNamed(a)) ||
    a.name.localeCompare(b.name, "en", { numeric: true }));
  const lateMs = state.watchedSince + NOTICED_MS < Date.now() ? LATE_MS : NOTICED_MS;
  const head = Math.max(cluster.commit, ...members.map(({ report }) => report?.applied ?? 0));
  const leader = members.find(({ id, is_reachable }) => id === cluster.leader && is_reachable);
  for (const member of members) {
    const { report, is_reachable, report_age_ms } = member;
    member.isCurrent = Boolean(report) && is_reachable && report_age_ms < REPORT_AGE_MS_MAX;
    // An overloaded member reports late, and may have fallen further behind since.
    member.isLate = Boolean(report) && (!is_reachable || lateMs < report_age_ms);
    if (member.isLate) member.behind = head - report.applied;
    // Entries in flight are no lag: a quarter of a second of writes, and some more.
    const inFlight = 16 + load.writes_per_s / 4;
    member.lags = member.isCurrent && member !== leader && inFlight < member.behind;
  }
  const voters = members.filter(({ votes }) => votes);
  const needed = Math.floor(voters.length / 2) + 1;
  const reached = voters.filter(({ is_reachable }) => is_reachable).length;
  const own = members.find(({ id }) => id === cluster.own) ?? { name: "this member" };
  const gone = members.filter(({ is_reachable }) => !is_reachable);
  return { ...cluster, own, leader, gone, voters: voters.length, needed, reached };
}

// The state in one sentence, and in a word or two for the top of every view.
export function verdict() {
  const { leader, gone, members, voters, needed, reached, alarms } = state.cluster;
  if (state.failure) return { tone: "bad", word: "No answer", text: "Last known state" };
  if (!leader) {
    const text = voters && reached < needed
      ? `No leader: ${isOrAre(gone)} unreachable`
      : "No leader: an election is in progress";
    return { tone: "bad", word: "No leader", text };
  }
  const lagging = members.filter(({ lags }) => lags);
  const problems = problemsOf(state.cluster);
  const parts = [
    `${leader.name} leads`,
    alarms.length && "an alarm stops writes",
    gone.length && `${isOrAre(gone)} unreachable`,
    lagging.length && `${isOrAre(lagging)} behind`,
  ].filter(Boolean);
  const tone = ["bad", "warn"].find((tone) => problems.some((one) => one.tone === tone)) ?? "good";
  if (parts.length === 1 && tone !== "good") {
    parts.push(`${problems[0].member?.name ?? "the cluster"} needs attention`);
  } else if (parts.length === 1 && members.every(({ isCurrent }) => isCurrent)) {
    const all = members.length;
    parts.push(all === 1 ? "it is the only member" : `all ${all} members are up to date`);
  }
  const word = tone === "good" ? "Healthy" : count(problems.length, "problem");
  return { tone, word, text: parts.join(" · ") };
}

// A member publishes its own URLs, so only those of the web become links.
/** @param {Member} member */
export const pageOf = (member) => member.client_urls.find((url) => /^https?:\/\//.test(url));

/** @param {Cluster} cluster @param {string} [fragment] */
export const otherPages = ({ members, own }, fragment = "") => members
  .filter((member) => member !== own && pageOf(member))
  .map((member) => [" ", h("a", { href: pageOf(member) + fragment }, `Open ${member.name}`)]);

/** @param {Error} failure */
export function failureNotice(failure) {
  const { cluster, clusterAt } = state;
  const stale = cluster ? `This is the state of ${clock(clusterAt)}. ` : "";
  const name = cluster?.own.name ?? "The member";
  const remedy = /after a crash|no leader/.test(failure.message)
    ? "Start the other members: it needs a quorum before it shows anything."
    : "It keeps trying.";
  const what = failure instanceof Refusal
    ? `${name} refuses: ${failure.message}.`
    : `${name} does not answer.`;
  const links = cluster && otherPages(cluster);
  return notice({ tone: "bad", what, remedy: stale + remedy, links });
}

// The newest scheduled backup that any member knows of, if backups are configured.
/** @param {Cluster} cluster @returns {Backups | undefined} */
export function backupOf({ members }) {
  const reporting = members.filter(({ isCurrent, report }) => isCurrent && report.backup);
  /** @param {Member} member */
  const aged = ({ report: { backup }, report_age_ms }) =>
    ({ ...backup, age_ms: backup.age_ms + report_age_ms });
  const [newest] = reporting.map(aged)
    .sort((a, b) => Number(a.bytes === null) - Number(b.bytes === null) || a.age_ms - b.age_ms);
  const failing = reporting.filter(({ report }) => report.backup.is_failing);
  const keyless = reporting.filter(({ report }) => report.backup.has_wrong_key);
  return newest && { ...newest, failing, keyless };
}

// Up to where a restore is known to work, and when that was last tried.
/** @param {Backup} backup */
export function backupText({ bytes, age_ms, verified_revision, test_outcome, test_age_ms }) {
  if (bytes === null) return "no verified backup";
  const test = test_outcome ? `, restore test ${test_outcome} ${duration(test_age_ms)} ago` : "";
  return `backup of ${size(bytes)}, ${duration(age_ms)} ago, ` +
    `verified up to revision ${number(verified_revision)}${test}`;
}

/** @param {Backups} backup @param {AddProblem} add */
function problemsOfBackups(backup, add) {
  if (backup.failing.length || 2 * backup.interval_ms < backup.age_ms) {
    const newest = backup.bytes === null ? "There is no verified backup"
      : `The newest verified full backup is ${duration(backup.age_ms)} old`;
    const failing = backup.failing.length
      ? `, and ${namesOf(backup.failing)} cannot use the backup directory` : "";
    add("warn", `${newest}${failing}.`,
      "The members' logs say why. Check `--backup-url` and its credentials. They keep trying.");
  }
  if (backup.keyless.length) {
    add("warn", `The key of ${namesOf(backup.keyless)} does not fit the backups.`,
      "Give all members the same `--backup-key-file`.");
  }
  if (backup.is_damaged) {
    add("warn", "A backup is damaged.", "The cluster begins a new chain. Check the storage.");
  }
  if (backup.test_outcome === "skipped") {
    add("warn", "There was no room to test a restore of the backups.",
      "The members' logs say what is lacking. Until then, test a restore on another machine.");
  }
  if (backup.other_timelines) {
    add("warn", "Another cluster has backups in this one's directory, so a restore would wait.",
      "Give that cluster a directory of its own, and move its backups there.");
  }
  if (backup.foreign_objects) {
    add("warn", "The backup directory has objects that were not written with the cluster's key.",
      "`jangada snapshot list` names them. Move them away, and check who can write there.");
  }
}

// Each problem as a sentence, with what to do. The worst come first.
/** @param {Cluster} cluster */
export function problemsOf(cluster) {
  const { own, leader, gone, voters, needed, reached, alarms, members, terms, now_ms } = cluster;
  /** @type {Problem[]} */
  const problems = [];
  /** @param {string} tone @param {string} what @param {string} remedy @param {Child} [links] */
  const add = (tone, what, remedy, links) => problems.push({ tone, what, remedy, links });
  if (!leader && voters && reached < needed) {
    const links = otherPages(cluster);
    add("bad", `An election needs ${needed} of ${voters} voters, and ${own.name} reaches only ` +
      `${reached === 1 && own.votes ? "itself" : reached}. Writes are refused.`,
    `Start ${needed - reached < gone.length ? `at least ${needed - reached} of ` : ""}` +
      `${namesOf(gone)}, or repair the network to the peer port. If a majority is lost for ` +
      "good, one member can continue alone with `--force-new-cluster`, which may lose writes. " +
      "Follow the steps under “Recover from quorum loss” in `docs/operating/recovery.md`.",
    links.length && [" If the others run, they may have a leader:", links]);
  } else if (!leader) {
    add("bad", "Writes wait until a leader is elected.", "That takes a second or two. If it " +
      "takes longer, look in the members' logs for full or stalled disks and rejected peers.");
  }
  for (const member of leader ? gone : []) {
    const risk = member.votes && reached === needed ? " One more failure stops all writes." : "";
    const what = member.has_started ? "is unreachable" : "has never been seen";
    add("warn", `${member.name} ${what}.${risk}`, "Start it, or repair the network to its " +
      "peer port, " +
      `${member.peer_urls.join(", ")}. If it is lost for good, replace it: ` +
      `\`jangada member remove ${member.id}\`, then \`jangada member add\`.`);
  }
  for (const { kind, member } of alarms) {
    if (kind === "NOSPACE") {
      add("bad", `The store has reached its quota, and writes are refused (NOSPACE, ${member}).`,
        "See what fills it under Usage, or with `jangada du`. " +
        "Delete keys and run `jangada compact`, or raise `--quota-backend-bytes`. The alarm ends " +
        "after a minute below 90 % of the quota, or with `jangada alarm disarm`.");
    } else {
      add("bad", `The members' states may differ, and writes are refused (CORRUPT, ${member}).`,
        "Compare them with `jangada endpoint hashkv`, replace those that differ, and run " +
        "`jangada alarm disarm`.");
    }
  }
  for (const member of members.filter(({ isCurrent }) => isCurrent)) {
    problemsOfMember(member, alarms, (tone, what, remedy) =>
      problems.push({ tone, what, remedy, member }));
  }
  const backup = backupOf(cluster);
  if (backup) problemsOfBackups(backup, add);
  const led = terms.filter(({ leader, at_ms }) => leader && now_ms < at_ms + 600_000);
  const elected = new Set(led.map(({ term }) => term)).size;
  if (ELECTIONS_MAX < elected) {
    add("warn", `There were ${elected} elections in ten minutes.`, "Unless you " +
      "restarted members, look for slow disks and lost packets, or raise `--election-timeout`.");
  }
  if (cluster.is_standby) {
    add("warn", "This cluster is a standby, and refuses the writes of clients.",
      "`jangada migrate` opens it when the migration ends.");
  }
  return problems.sort((a, b) => Number(a.tone !== "bad") - Number(b.tone !== "bad"));
}

// What to do about each kind of notice. One without a kind is about a declared server that waits.
/** @type {Record<string, string[]>} */
const NOTICES = {
  sighting: ["bad", "Writes to the one are missing from the other. Do not empty any server yet."],
  majority_lost: ["bad", "Waiting does not help. Do not empty this server: it has the last copy."],
  founding: ["warn", "Unless this is its first start, stop the servers, and look for the missing " +
    "volumes or for a backup."],
  restore: ["warn", "Writes after that backup are gone. Restart the clients that cache keys."],
  force: ["warn", "The other members may have had newer writes. Remove `--force-new-cluster`."],
  replacement: ["warn", "The leader rebuilds it. Find out why it has lost its disk."],
  set_aside: ["warn", "Its files are in `member.former`. Delete them once it votes again, " +
    "unless there was a split brain or a forced recovery: then they may hold lost writes."],
  waiting: ["warn", "Its own log may say more. See `docs/operating/joining.md`."],
};

/** @param {Member} member @param {Alarm[]} alarms @param {AddProblem} add */
function problemsOfMember({ name, report, lags, isLate, behind }, alarms, add) {
  for (const { kind, text } of report.notices ?? []) {
    const [tone, remedy] = NOTICES[kind ?? "waiting"] ?? ["warn", ""];
    add(tone, kind ? `${name} reports: ${text}.` : `A declared server waits: ${text}.`, remedy);
  }
  const { load, quota_bytes: quota, certificate_left_s: left, log_stalled_ms: stalled } = report;
  if (report.is_disk_full) {
    add("bad", `The disk of ${name} is full.`,
      "Free some space. The member then catches up automatically; do not restart it before.");
  }
  if (report.is_memory_full) {
    add("bad", `The index of ${name} has reached its memory limit.`,
      "Delete keys and compact, or give the member more memory.");
  }
  if (report.is_quarantined) {
    add("bad", `${name} is quarantined: its state differs from the majority's.`,
      "It repairs itself from a snapshot. Check its memory and its disk.");
  } else if (report.needs_snapshot) {
    add("warn", `${name} serves no requests until it has received a snapshot.`, "Wait for it.");
  } else if (report.cannot_serve && !report.is_disk_full) {
    add("bad", `${name} knows a leader, but cannot serve.`,
      "Its log says why. Check its disk, the firewall rules for both directions, and the MTU.");
  } else if (lags) {
    add("warn", `${name} is ${isLate ? "up to " : ""}${count(behind, "entry", "entries")} behind.`,
      "Its serializable reads and its watches are late. If the number does not fall, check its " +
      "disk, its processors and its network.");
  }
  if (report.stray_clock_ms) {
    const direction = report.stray_clock_ms < 0 ? "behind" : "ahead of";
    add("warn", `The clock of ${name} is ${duration(Math.abs(report.stray_clock_ms))} ` +
      `${direction} the others.`,
    "Check its time service. The cluster time is right while a majority of the clocks is.");
  }
  if (1000 <= stalled || 100 <= load.sync_mean_ms) {
    add("warn", `The disk of ${name} is slow: a sync takes ` +
      `${latency(Math.max(stalled, load.sync_mean_ms))}.`,
    "Give the log a disk of its own with `--wal-dir`.");
  }
  if (quota && 0.8 * quota < load.store_bytes && !alarms.length) {
    add("warn", `The store of ${name} uses ${size(load.store_bytes)} of ${size(quota)}.`,
      "Writes stop at the quota. Run `jangada compact`, and set `--auto-compaction-retention`.");
  }
  if (2 ** 30 <= report.log_bytes) {
    add("warn", `The log of ${name} has grown to ${size(report.log_bytes)}.`,
      "A member is away, or the storage engine lags. Watch the free space.");
  }
  if (left !== null && left < 30 * DAY_S) {
    const when = left < 0 ? "has expired" : `expires in ${duration(left * 1000)}`;
    add(left < 0 ? "bad" : "warn", `A certificate of ${name} ${when}.`,
      "Replace the file, which the member's log names. No restart is needed.");
  }
}
