// The page of a member (docs/operating/ui.md).
//
// Two loops load data into `state`: one the cluster, one what the current view shows. `draw`
// builds the whole page from `state`, and changes only the nodes that differ.
//
// Invariants:
// 1. Data reaches the document only as text nodes and attribute values, never as markup.
// 2. Keys and values are byte strings: one character for each byte, so `<` sorts as the store does.
// 3. A paused or hidden page loads no data by itself. A paused one only checks its login.

import { clientsView, loadClients } from "./page/clients.js";
import { clusterView } from "./page/cluster.js";
import { h, patch } from "./page/elements.js";
import { keysView, loadKeys } from "./page/keys.js";
import { leasesView } from "./page/leases.js";
import { loadLocks, locksView } from "./page/locks.js";
import { loginForm } from "./page/login.js";
import { assess, failureNotice, verdict } from "./page/problems.js";
import { Refusal, filtered, summary } from "./page/requests.js";
import { href, navigate } from "./page/routes.js";
import { servicesView } from "./page/services.js";
import { endLogin, logOut, token } from "./page/session.js";
import { hooks, isRunning, reload, state, update } from "./page/state.js";
import { clock } from "./page/text.js";
import { loadUsage, usageView } from "./page/usage.js";
import { loadUsers, usersView } from "./page/users.js";
import { loadWatch, watchView } from "./page/watch.js";
import { badge, button, notice } from "./page/widgets.js";

const CLUSTER_INTERVAL_MS = 250;
const VIEW_INTERVAL_MS = 1000;
// A view pauses this many times as long as it took to load, so a large store is asked less often.
const VIEW_PAUSE_FACTOR = 10;
const VIEW_PAUSE_MS_MAX = 15_000;
// A member that takes longer for the state of the cluster counts as gone.
const CLUSTER_TIMEOUT_MS = 3000;
const RECENT_MAX = 300;
const SAMPLES_INTERVAL_MS = 60_000;

/** @type {Map<string, View>} */
const VIEWS = new Map([
  ["cluster", { title: "Cluster", show: clusterView }],
  ["keys", { title: "Keys", show: keysView, load: loadKeys }],
  ["usage", { title: "Usage", show: usageView, load: loadUsage }],
  ["watch", { title: "Watch", show: watchView, load: loadWatch, isStream: true }],
  ["leases", { title: "Leases", show: leasesView, load: filtered("leases") }],
  ["locks", { title: "Locks", show: locksView, load: loadLocks }],
  ["services", { title: "Services", show: servicesView, load: filtered("services") }],
  ["clients", { title: "Clients", show: clientsView, load: loadClients }],
  ["users", { title: "Users", show: usersView, load: loadUsers }],
]);

const currentView = () => /** @type {View} */ (VIEWS.get(state.route.view) ?? VIEWS.get("cluster"));

function masthead() {
  const { cluster, route, isPaused } = state;
  const icon = h("img", { src: "ui/icon.svg", alt: "" });
  const brand = h("a.brand", { href: "#cluster" }, icon, "Jangada");
  if (!cluster) return h("header.masthead", brand);
  const { tone, word } = verdict();
  /** @param {[string, View]} item */
  const link = ([view, { title }]) =>
    h("a", { href: href(view), "aria-current": view === route.view ? "page" : null }, title);
  const togglePause = () => {
    update({ isPaused: !isPaused });
    reload();
  };
  return h("header.masthead", brand,
    h("nav", { "aria-label": "Views" }, [...VIEWS].map(link)),
    h("div.actions",
      h("span", { role: "status" },
        isPaused ? badge("plain", `Paused at ${clock(state.clusterAt)}`) : badge(tone, word)),
      button(isPaused ? "Resume updates" : "Pause updates", togglePause, { id: "pause" }),
      cluster.user && (token()
        ? button(`Log out ${cluster.user}`, () => logOut(), { id: "logout" })
        : h("span.muted", `Certificate of ${cluster.user}`))));
}

function page() {
  const { cluster, route, failure, error, refused, needsLogin } = state;
  /** @param {string} what @param {Error} error */
  const problem = (what, { message }) => notice({ tone: "bad", what: `${what}: ${message}.` });
  return h("body", masthead(),
    h(`main${failure ? ".stale" : ""}`, { "data-id": cluster ? route.view : "" },
      h("div.alerts", { role: "alert" },
        failure && failureNotice(failure),
        refused && (refused instanceof Refusal && !refused.isInDoubt
          ? problem("The change failed", refused)
          : notice({ tone: "warn", what: `The outcome is unknown: ${refused.message}.`,
            remedy: "The change may have been made. Look before you repeat it." })),
        error && !failure && problem("This view cannot be loaded", error)),
      needsLogin ? loginForm() : cluster && currentView().show(state.data)));
}

function draw() {
  patch(document.body, page());
  const title = state.cluster ? `${verdict().word} · ${state.cluster.own.name} · ` : "";
  document.title = `${title}Jangada`;
}

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** @type {AbortController} */
let viewLoop;

// Loads the current view now, and then regularly.
async function loadView() {
  viewLoop?.abort();
  viewLoop = new AbortController();
  const { signal } = viewLoop;
  const { load, isStream } = currentView();
  state.data.stamp = null;
  while (load && state.cluster && !signal.aborted) {
    const began = Date.now();
    const error = await load(state.data, signal).then(() => null, (error) => error);
    if (signal.aborted) return;
    // What the user may no longer see must go.
    if (error instanceof Refusal && /permission denied/.test(error.message)) state.data = {};
    update({ error });
    const pauseMs = isStream || error ? 0 : VIEW_PAUSE_FACTOR * (Date.now() - began);
    await sleep(Math.min(VIEW_PAUSE_MS_MAX, Math.max(VIEW_INTERVAL_MS, pauseMs)));
    if (!isRunning()) return;
  }
}

async function loadCluster() {
  const sent = token();
  const response = await summary("cluster", AbortSignal.timeout(CLUSTER_TIMEOUT_MS));
  if (state.isPaused || sent !== token()) return;
  if (response.needs_login) {
    if (!state.needsLogin) endLogin();
    return update({ failure: null });
  }
  const { cluster: before, recent } = state;
  const { now_ms: at_ms, load } = response;
  // After a restart of the member or a pause, only the member's samples are complete.
  const sinceMs = at_ms - (recent.at(-1)?.at_ms ?? -Infinity);
  const isBroken = sinceMs < 0 || 5000 < sinceMs;
  if (isBroken) Object.assign(state, { recent: [], samples: [], samplesAt: 0 });
  if (isBroken || before?.leader?.id !== response.leader) state.watchedSince = Date.now();
  if (isBroken || 1000 <= sinceMs) state.recent.push({ at_ms, load });
  if (RECENT_MAX < state.recent.length) state.recent.shift();
  update({ cluster: assess(response), clusterAt: Date.now(), failure: null, needsLogin: false });
  if (!before || before.user !== response.user || before.auth_revision !== response.auth_revision) {
    reloadWithNewRights();
  }
  if (state.samplesAt + SAMPLES_INTERVAL_MS < Date.now()) {
    state.samplesAt = Date.now();
    // After a failure, the charts keep their samples until the next attempt.
    summary("history").then((samples) => update({ samples }), () => {});
  }
}

// Folders and search results that are known must not be shown again without a check.
function reloadWithNewRights() {
  Object.assign(state.data, { tree: null, found: null });
  reload();
}

// A paused page still notices that its user has lost rights.
async function checkLogin() {
  const { auth_revision } = await summary("login", AbortSignal.timeout(CLUSTER_TIMEOUT_MS));
  if (!state.cluster || state.cluster.auth_revision === auth_revision) return;
  state.cluster.auth_revision = auth_revision;
  reloadWithNewRights();
}

Object.assign(hooks, { draw, reload: loadView });
addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", () => (isRunning() ? reload() : viewLoop.abort()));
navigate();
for (;;) {
  if (isRunning()) await loadCluster().catch((failure) => update({ failure }));
  // The page is paused, so a member that does not answer is no news.
  else if (!document.hidden && state.cluster?.user) await checkLogin().catch(() => {});
  await sleep(isRunning() ? CLUSTER_INTERVAL_MS : VIEW_INTERVAL_MS);
}
