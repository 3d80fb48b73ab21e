// Shows a recording (`src/recording.rs`) at one instant. This script knows no rule of Raft: each
// action of the reader becomes a line of a story, which the server runs on the shipped code.
//
// Times are simulated microseconds, unless a name says otherwise.

const LEVELS = ["routine", "detail", "decision", "fault", "violation"];
const MEMBERS_MAX = 9;
const EVENTS_SHOWN = 60;
const FLIGHTS_SHOWN = 200;
/** How long a message is drawn whose fate the recording does not know. */
const UNKNOWN_FLIGHT = 400;
/** The real duration of a step to the next event. */
const GLIDE_MS = 350;
/** Sizes on the stage, in the units of its view box. */
const STAGE_HEIGHT = 400;
const RADIUS = 27;
/** The part of a cut link that a message travels. */
const BARRIER = 0.3;
/** The words with which a reason begins if a member says no. */
const REFUSAL = /^ (refuses to vote|would not vote|ignores the vote request|rejects)/;

const $ = (id) => document.getElementById(id);
const isCalm = () => matchMedia("(prefers-reduced-motion: reduce)").matches;

let contents;
let recording;
/** The script of a run that goes on for as long as the reader watches; otherwise `null`. */
let freePlay = null;
/** The instant that is shown, and the last of its frames that has happened. */
let now = 0;
let cursor = -1;
/** The result of the frames up to `view.cursor`. */
let view;
let selected;
let isPlaying = false;
let glide = null;
/** Requests to the server run one after the other. Time stands still while one is pending. */
let requests = Promise.resolve();
let pending = 0;

// Loading

function request(task) {
  pending += 1;
  document.body.ariaBusy = true;
  requests = requests
    .then(task)
    .catch((error) => {
      play(false);
      showProblem(error.message);
      if (!recording) $("title").textContent = "Nothing to show";
    })
    .finally(() => {
      pending -= 1;
      document.body.ariaBusy = pending > 0;
    });
}

async function fetched(path, options) {
  const response = await fetch(path, options).catch(() => {
    throw new Error("The server does not respond. Start jangada play again, and reload.");
  });
  if (!response.ok) throw new Error(await response.text());
  return response;
}

const getJson = async (path, options) => (await fetched(path, options)).json();
const run = (lines) => getJson("/run", { method: "POST", body: lines.join("\n") });

async function route() {
  const name = location.hash.slice(1) || (contents.opened ? "opened" : contents.stories[0].name);
  markLink(name);
  $("menu").ariaExpanded = false;
  const free = name.match(/^free-(\d)$/);
  if (free) {
    const lines = [`members ${free[1]}`, `seed ${Math.floor(Math.random() * 1e6)}`];
    begin(await run([...lines, horizon(0)]), lines);
    play(!isCalm());
  } else if (name.startsWith("run=")) {
    begin(await run([decodeURIComponent(name.slice(4))]));
  } else {
    begin(await getJson(name === "opened" ? "/opened" : `/stories/${name}`));
  }
}

/** Shows a recording: a story from its first caption, and a failed seed at its end. */
function begin(loaded, lines = null) {
  play(false);
  selected = null;
  load(loaded, lines);
  $("speed").value = isSeed() ? 1000 : 40;
  if (isSeed()) return seek(recording.end);
  const first = recording.frames.findIndex((frame) => frame.caption);
  first < 0 ? seek(start()) : seekFrame(first);
}

function load(loaded, lines) {
  [recording, freePlay, view, glide] = [loaded, lines, null, null];
  $("flights").replaceChildren();
  drawnFlights.clear();
  const title = recording.title || (freePlay ? "Free play" : "A saved story");
  $("title").textContent = title;
  document.title = `${title} · Jangada`;
  $("bug").hidden = !recording.bug;
  $("actions").hidden = !isLive();
  $("stage").classList.toggle("live", isLive());
  $("save").disabled = !isLive();
  $("share").disabled = isSeed();
  showProblem(recording.failure);
  drawTimeline();
}

const isSeed = () => recording.script.length === 0;
const isLive = () => !isSeed() && !recording.bug;
const start = () => recording.frames[0]?.at ?? 0;

function showProblem(text) {
  $("problem").hidden = !text;
  $("problem").textContent = text ?? "";
}

function markLink(name) {
  for (const link of $("contents").querySelectorAll("a")) {
    link.ariaCurrent = link.hash === `#${name}` ? "page" : null;
  }
}

// Acting

/** The commands that have led to the instant that is shown. */
function commands() {
  const lines = [];
  let reached = null;
  const waitUntil = (at) => {
    if (reached !== null) lines.push(`wait ${(at - reached) / 1000}`);
    reached = null;
  };
  for (const { at, frame, text } of recording.script) {
    if (at > now || (at === now && frame > recording.dropped + cursor)) break;
    if (text.startsWith("wait ")) {
      reached ??= at;
    } else if (!/^(say|expect) /.test(text)) {
      waitUntil(at);
      lines.push(text);
    }
  }
  reached ??= now;
  waitUntil(now);
  return lines;
}

/** Enough for ten seconds of watching. */
function horizon(from) {
  const ahead = Math.max(500_000, 10_000_000 / $("speed").value);
  return `wait ${Math.min(ahead, contents.limit - from) / 1000}`;
}

const hasManualTimers = (lines) => lines.findLast((it) => /^timers /.test(it)) === "timers manual";

/** Replaces the future. `newLines` is called when it can see the effects of earlier ones. */
function act(newLines) {
  request(async () => {
    if (!isLive()) return;
    finishGlide();
    const wasStory = !freePlay;
    const lines = commands();
    if (hasManualTimers(lines)) lines.push("timers random");
    lines.push(...newLines());
    load(await run([...lines, horizon(now)]), lines);
    seek(now);
    setLink(lines);
    if (wasStory) play(!isCalm());
  });
}

/** Computes more of the future. */
function extend() {
  if (recording.end >= contents.limit || recording.failure) {
    play(false);
    return showProblem(recording.failure ?? "This run is at its limit. Go back, or start another.");
  }
  if (!freePlay) return act(() => []);
  request(async () => {
    const shown = recording.dropped + cursor;
    load(await run([...recording.script.map((it) => it.text), horizon(recording.end)]), freePlay);
    seek(now, Math.max(shown - recording.dropped, 0));
  });
}

function setLink(lines) {
  history.replaceState(null, "", `#run=${encodeURIComponent(lines.join("\n"))}`);
  markLink("run");
}

const isDown = (id) => view.faults.down.includes(id);
const isPaused = (id) => view.faults.paused.includes(id);
const isCut = (from, to) => view.faults.cut.some((link) => link[0] === from && link[1] === to);
const toggleLink = (from, to) => `${isCut(from, to) ? "connect" : "cut"} ${from} ${to}`;
const current = () => (view.members.has(selected) ? selected : (leader() ?? view.ids[0]));

/** The running leader with the highest term, to which the sandbox sends requests. */
function leader() {
  const leaders = view.ids.filter((id) => view.members.get(id).role === "leader" && !isDown(id));
  return leaders.sort((a, b) => view.members.get(b).term - view.members.get(a).term)[0];
}

/** The voters that the leader has, or is changing to. */
function voters() {
  const state = view.members.get(leader() ?? view.ids[0]);
  return state.pending ?? state.voters;
}

/** A member that has never joined, or else a new one. The ID of a removed one is never reused. */
function joiner() {
  const ids = Array.from({ length: MEMBERS_MAX }, (_, index) => String(index + 1));
  const isFree = (id) => !view.members.get(id)?.voters.length && !voters().includes(id);
  return ids.find(isFree);
}

/** The command of each button, for the selected member. A button without one is disabled. */
const ACTIONS = {
  write: () => "write",
  read: () => "read",
  add: () => leader() && joiner() && `voters ${voters().join(" ")} ${joiner()}`,
  heal: () => view.faults.cut.length > 0 && "heal",
  kill: (id) => `${isDown(id) ? "restart" : "kill"} ${id}`,
  pause: (id) => !isDown(id) && `${isPaused(id) ? "resume" : "pause"} ${id}`,
  isolate: (id) => `isolate ${id}`,
  slow: (id) => `${view.faults.slow.includes(id) ? "fast" : "slow"}-disk ${id}`,
  timeout: (id) => !isDown(id) && !isPaused(id) && id !== leader() && `timeout ${id}`,
  power: (id) => !isDown(id) && `power-off ${id}`,
  wipe: (id) => `lose-log ${id}`,
  transfer: (id) => leader() && id !== leader() && `transfer ${id}`,
  remove: (id) => {
    const others = voters().filter((voter) => voter !== id);
    return leader() && others.length > 0 && voters().includes(id) && `voters ${others.join(" ")}`;
  },
  "write-here": (id) => `write ${id}`,
  "read-here": (id) => `read ${id}`,
};

function lose({ from, to, text, sent, due }) {
  act(() => {
    const isOnLink = (it) => it.from === from && it.to === to && it.fate !== "blocked";
    const link = recording.flights.filter((it) => isOnLink(it) && isInFlight(it));
    const older = link.findIndex((it) => it.text === text && it.sent === sent && it.due === due);
    return older < 0 ? [] : [`lose ${from} ${to} ${older}`];
  });
}

/** The story up to now, with the state that is shown as its expectations. */
function storyText() {
  // A story ends between two instants.
  seek(now);
  const expectations = view.ids.flatMap((id) => {
    const state = view.members.get(id);
    const log = Array.from({ length: state.last }, (_, index) => termAt(state, index + 1));
    const facts = [
      state.role,
      `term ${state.term}`,
      `commit ${state.commit}`,
      `log ${log.join(" ")}`,
    ];
    return (isDown(id) ? ["down"] : facts).map((fact) => `expect ${id} ${fact}`.trim());
  });
  const head = "# 'jangada play FILE' shows this story, and 'jangada play FILE --check' tests it.";
  return [head, ...commands(), "", ...expectations, ""].join("\n");
}

// Time

function seek(time, frame = lastFrameAt(time)) {
  [now, cursor] = [Math.round(time), frame];
  const isNew = view?.cursor !== cursor;
  if (isNew) fold();
  if (isNew) drawFrame();
  drawInstant();
}

const seekFrame = (index) => seek(recording.frames[index].at, index);

function lastFrameAt(time) {
  let [low, high] = [0, recording.frames.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    recording.frames[middle].at <= time ? (low = middle + 1) : (high = middle);
  }
  return low - 1;
}

/** Brings `view` to the cursor. To go backwards, it starts over. */
function fold() {
  if (!view || view.cursor > cursor) {
    const members = new Map(Object.entries(recording.earlier_members));
    view = { cursor: -1, members, timers: new Map(), faults: recording.earlier_faults };
  }
  while (view.cursor < cursor) {
    const frame = recording.frames[++view.cursor];
    if (frame.state) view.members.set(frame.member, frame.state);
    if (frame.timeout) view.timers.set(frame.member, [frame.at, frame.timeout]);
    if (frame.faults) view.faults = frame.faults;
    if (frame.caption) view.caption = view.cursor;
    if (frame.reasons?.some((it) => it.level === "violation")) view.isViolated = true;
  }
  view.ids = [...view.members.keys()].sort((a, b) => a.length - b.length || (a < b ? -1 : 1));
}

/** The nearest frame in a direction, 1 or -1, for which `isWanted` holds. */
function find(direction, isWanted) {
  for (let index = cursor + direction; recording.frames[index]; index += direction) {
    if (isWanted(recording.frames[index])) return index;
  }
  return null;
}

const hasCaption = (frame) => frame.caption;
const shownReasons = (frame) =>
  (frame.reasons ?? []).filter(
    (reason) => LEVELS.indexOf(reason.level) >= LEVELS.indexOf($("detail").value),
  );

function step(direction) {
  play(false);
  finishGlide();
  const target = find(direction, (frame) => frame.caption || shownReasons(frame).length > 0);
  if (target === null) {
    seek(direction > 0 ? recording.end : start());
    if (direction > 0 && freePlay) extend();
    return;
  }
  $("announcement").textContent = shownReasons(recording.frames[target])
    .map((it) => it.text)
    .join(" ");
  glide = { from: now, fromCursor: cursor, target, beganMs: performance.now() };
  isCalm() ? finishGlide() : wake();
}

function finishGlide() {
  if (glide) seekFrame(glide.target);
  glide = null;
}

function play(shall) {
  isPlaying = shall;
  $("play").textContent = shall ? "Stop" : "Play";
  if (shall) wake();
  if (view) drawNarration();
}

let tickedMs = null;

function wake() {
  if (tickedMs !== null) return;
  tickedMs = performance.now();
  requestAnimationFrame(tick);
}

function tick() {
  // After a long break, as in a hidden tab, time continues where it was.
  const elapsedMs = Math.min(performance.now() - tickedMs, 100);
  tickedMs = null;
  if (glide) {
    const part = (performance.now() - glide.beganMs) / GLIDE_MS;
    const time = glide.from + (recording.frames[glide.target].at - glide.from) * part;
    const [low, high] = [glide.fromCursor, glide.target].sort((a, b) => a - b);
    part < 1 ? seek(time, Math.min(Math.max(lastFrameAt(time), low), high)) : finishGlide();
  } else if (isPlaying && pending === 0) {
    advance(now + (elapsedMs * 1000) / $("speed").value);
  }
  if (isPlaying || glide) wake();
}

function advance(time) {
  const caption = freePlay ? null : find(1, hasCaption);
  if (caption !== null && recording.frames[caption].at <= time) {
    seekFrame(caption);
    return play(false);
  }
  seek(Math.min(time, recording.end));
  if (recording.end < time) isLive() ? extend() : play(false);
}

/** Plays up to the next caption. Pressed again, it skips there. */
function continueStory() {
  finishGlide();
  const caption = find(1, hasCaption);
  if (caption === null) {
    location.hash = nextStory()?.name ?? "free-5";
  } else if (isPlaying || isCalm()) {
    seekFrame(caption);
    play(false);
  } else {
    play(true);
  }
}

function nextStory() {
  const index = contents.stories.findIndex((story) => story.title === recording.title);
  return index < 0 ? null : contents.stories[index + 1];
}

// Drawing

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.filter((child) => child || child === 0));
  return element;
}

/** Children that are strings become text, never markup. */
const html = (tag, attributes, ...children) =>
  fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

const colour = (term) => (term ? `t${term % 8}` : "no-term");
const termAt = (state, index) => state.terms.findLast(([first]) => first <= index)?.[1];

/** Keeps each set of members, such as {1 2 3}, on one line. */
const unbroken = (text) => text.replace(/\{[\d ]+\}/g, (set) => set.replaceAll(" ", "\u00a0"));

function clock(time) {
  if (isSeed()) return `${(time / 1e6).toFixed(6)} s`;
  return time < 1e6 ? `${(time / 1e3).toFixed(1)} ms` : `${(time / 1e6).toFixed(3)} s`;
}

/** Replaces an element's children only if `key` has changed, so that focus and hover stay. */
function redraw(id, key, children) {
  const text = JSON.stringify(key);
  if ($(id).dataset.key === text) return;
  const focused = $(id).contains(document.activeElement) && document.activeElement.dataset.focus;
  $(id).dataset.key = text;
  $(id).replaceChildren(...children());
  if (focused) $(id).querySelector(`[data-focus="${focused}"]`)?.focus();
}

/** One word for a member. It also selects its style. */
function status(id) {
  const { role, voters, outgoing = [], learners = [], recovering } = view.members.get(id);
  const isVoter = role !== "follower" || voters.includes(id) || outgoing.includes(id);
  const isJoining = voters.length === 0 || view.members.get(leader())?.learners?.includes(id);
  // A removed member stops by itself, which is no fault.
  if (!isVoter && !learners.includes(id) && !isJoining && !recovering) return "removed";
  if (isDown(id)) return "down";
  if (recovering) return "recovering";
  return isVoter ? role : learners.includes(id) ? "learner" : "joining";
}

/** Draws what changes only from frame to frame. */
function drawFrame() {
  drawNarration();
  drawStage();
  drawLogs();
  drawEvents();
  if (isLive() && view.ids.length > 0) drawActions();
  $("verdict").textContent = view.isViolated ? "Check failed" : "Invariants hold";
  $("verdict").className = `badge ${view.isViolated ? "bad" : "good"}`;
}

function drawNarration() {
  const captions = freePlay ? [] : recording.frames.filter(hasCaption);
  const caption = captions.length > 0 ? recording.frames[view.caption] : null;
  const text = caption?.caption ?? hint(captions);
  if ($("caption").textContent !== text) $("caption").textContent = text;
  $("chapter").textContent = caption
    ? `${captions.indexOf(caption) + 1} of ${captions.length}`
    : "";
  $("chapters").hidden = captions.length === 0;
  $("back").disabled = !caption || find(-1, hasCaption) === null;
  const end = nextStory() ? "Next story" : "Free play";
  $("continue").textContent = caption === captions.at(-1) ? end : isPlaying ? "Skip" : "Continue";
}

function hint(captions) {
  if (captions.length > 0) return "This is the history that leads to the story.";
  if (!isSeed()) {
    return (
      "Click a member to select it, a link to cut it in one direction, or a message to lose " +
      "it. Go back in time and act there, and the future changes."
    );
  }
  const part = recording.dropped ? `Its last ${recording.frames.length} events are here. ` : "";
  const result = recording.violation ? `fails: ${recording.violation.slice(0, 300)}` : "passes";
  return `A run of the simulator. ${part}It ${result}`.replace(/\.?$/, ".");
}

/** The centre of each member on the stage. */
let centres = new Map();

function drawStage() {
  const { width, height } = $("stage").getBoundingClientRect();
  const span = Math.round(Math.min(Math.max((STAGE_HEIGHT * width) / height, 420), 620));
  $("stage").setAttribute("viewBox", `${-span / 2} ${-STAGE_HEIGHT / 2} ${span} ${STAGE_HEIGHT}`);
  // With an odd number, no member is at the bottom, and the ring is stretched to fill the gap.
  const count = view.ids.length;
  const lowest = count % 2 === 1 && count > 1 ? Math.cos(Math.PI / count) : 1;
  const across = Math.min(span / 2 - 58, 190);
  centres = new Map(
    view.ids.map((id, index) => {
      const angle = (2 * Math.PI * index) / count;
      const y = -142 + (284 * (1 - Math.cos(angle))) / (1 + lowest);
      return [id, { x: across * Math.sin(angle), y }];
    }),
  );
  const pairs = view.ids.flatMap((from) => view.ids.map((to) => [from, to]));
  redraw("links", [span, view.ids, view.faults.cut, isLive()], () =>
    pairs.filter(([from, to]) => from !== to).map(([from, to]) => drawLink(from, to)),
  );
  const looks = view.ids.map((id) => [id, status(id), view.members.get(id).term, label(id)]);
  redraw("members", [span, looks, view.faults, current()], () => looks.map(drawMember));
}

/** The point at `part` of the way between two members, and `right` units to the right of it. */
function along(from, to, part, right = 0) {
  const [a, b] = [centres.get(from), centres.get(to)];
  const length = Math.hypot(b.x - a.x, b.y - a.y);
  const [dx, dy] = [(b.x - a.x) / length, (b.y - a.y) / length];
  const distance = RADIUS + 8 + (length - 2 * RADIUS - 16) * part;
  const angle = (Math.atan2(dy, dx) * 180) / Math.PI;
  return { x: a.x + dx * distance - dy * right, y: a.y + dy * distance + dx * right, angle };
}

/** Each direction of a link is the half of the line that is next to its sender. */
function drawLink(from, to) {
  const [a, barrier, b] = [0, BARRIER, 0.5].map((part) => along(from, to, part));
  const line = (name) => svg("line", { class: name, x1: a.x, y1: a.y, x2: b.x, y2: b.y });
  const transform = `translate(${barrier.x} ${barrier.y}) rotate(${barrier.angle})`;
  const verb = isCut(from, to) ? "Restore" : "Cut";
  return svg(
    "g",
    { class: `link ${isCut(from, to) ? "cut" : ""}`, "data-link": `${from} ${to}` },
    isLive() && svg("title", {}, `${verb} the link from ${from} to ${to}`),
    line("wire"),
    line("handle"),
    svg("path", { class: "barrier", d: "M-11 0h8m-3-3 3 3-3 3M1-5V5", transform }),
  );
}

function label(id) {
  const { vote, leader } = view.members.get(id);
  const hasVoted = status(id) === "follower" && vote && vote !== id && !leader;
  const word = isPaused(id) ? "paused" : hasVoted ? `voted for ${vote.slice(-3)}` : status(id);
  return view.faults.slow.includes(id) ? `${word}, slow` : word;
}

function drawMember([id, word, term, text]) {
  const { x, y } = centres.get(id);
  const classes = ["member", word, colour(term), isPaused(id) && "paused"];
  classes.push(isLive() && id === current() && "selected");
  const attributes = { class: classes.filter(Boolean).join(" "), "data-member": id };
  return svg(
    "g",
    { ...attributes, transform: `translate(${x} ${y})` },
    svg("circle", { class: "halo", r: RADIUS + 11 }),
    svg("circle", { class: "timer", r: RADIUS + 5, pathLength: 1 }),
    svg("circle", { class: "body", r: RADIUS }),
    svg("text", { class: "name", y: -6 }, id.slice(-3)),
    svg("text", { class: "term", y: 12 }, `term ${term}`),
    svg("text", { class: "status", y: y < -20 ? -47 : 47 }, text),
  );
}

/** Draws what moves between frames. */
function drawInstant() {
  const lines = recording.script.filter((it) => it.at <= now).map((it) => it.text);
  const isManual = hasManualTimers(lines);
  for (const member of $("members").children) {
    const id = member.dataset.member;
    const [set, due] = view.timers.get(id) ?? [-1, 0];
    const runs = !isManual && ["follower", "pre-candidate", "candidate"].includes(status(id));
    const left = runs ? Math.max(due - now, 0) / (due - set) : 0;
    member.querySelector(".timer").setAttribute("stroke-dasharray", `${left} 2`);
  }
  drawFlights();
  $("time").value = now;
  $("clock").textContent = $("time").ariaValueText = clock(now);
}

const flightTime = (flight) =>
  (flight.due ?? flight.end ?? flight.sent + UNKNOWN_FLIGHT) - flight.sent;

function isInFlight(flight) {
  if (flight.sent > now || flight.frame > recording.dropped + cursor + 1) return false;
  if (flight.fate === "blocked") return now < flight.sent + flightTime(flight) * BARRIER;
  return now < (flight.end ?? (flight.due ? Infinity : flight.sent + UNKNOWN_FLIGHT));
}

const drawnFlights = new Map();

function drawFlights() {
  const isKnown = (flight) => centres.has(flight.from) && centres.has(flight.to);
  const flights = recording.flights.filter((it) => isInFlight(it) && isKnown(it));
  const shown = new Set(flights.slice(-FLIGHTS_SHOWN));
  for (const [flight, element] of drawnFlights) {
    if (shown.has(flight)) continue;
    element.remove();
    drawnFlights.delete(flight);
  }
  for (const flight of shown) {
    if (!drawnFlights.has(flight)) {
      drawnFlights.set(flight, drawFlight(flight));
      // The messages of the consensus module are drawn on top of the others.
      $("flights")[flight.kind === "other" ? "prepend" : "append"](drawnFlights.get(flight));
    }
    const part = Math.min((now - flight.sent) / flightTime(flight), 1);
    const isLost = !flight.due && !flight.end;
    const { x, y } = along(flight.from, flight.to, isLost ? part / 2 : part, 4);
    drawnFlights.get(flight).setAttribute("transform", `translate(${x} ${y})`);
  }
  if (!isLive() || $("further").hidden) return;
  const own = [...shown].filter(
    (it) => it.fate !== "blocked" && [it.from, it.to].includes(current()),
  );
  redraw("losses", own, () => [
    ...own.map((flight) => {
      const name = `${flight.text.split(" ")[0]} ${flight.from} → ${flight.to}`;
      return Object.assign(html("button", { title: flight.text }, name), {
        onclick: () => lose(flight),
      });
    }),
    own.length === 0 ? "No message of this member is in flight." : "",
  ]);
}

function drawFlight(flight) {
  const entries = (flight.entries ?? []).map((term, index, all) => {
    const x = (index - (all.length - 1) / 2) * 14;
    return svg(
      "g",
      { class: colour(term), transform: `translate(${x} 0)` },
      svg("rect", { class: "carried", x: -7.5, y: -9, width: 15, height: 18, rx: 3 }),
      svg("text", { class: "sign" }, term),
    );
  });
  const element = svg(
    "g",
    { class: "flight" },
    svg("title", {}, flight.text),
    svg("circle", { class: "handle", r: 14 }),
    ...(entries.length > 0 ? entries : [svg("use", { href: `#${flight.kind}` })]),
  );
  // A moving target is often gone before the button is released.
  element.addEventListener("pointerdown", () => lose(flight));
  return element;
}

function drawLogs() {
  const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
  const [label, cell] = innerWidth <= 30 * rem ? [2, 1.5] : [7.6, 1.7];
  const columns = Math.max(Math.floor(($("logs").clientWidth / rem - label) / cell), 1);
  const states = view.ids.map((id) => view.members.get(id));
  const first = Math.max(Math.max(0, ...states.map((state) => state.last)) - columns + 1, 1);
  const indexes = Array.from({ length: columns }, (_, column) => first + column);
  const leads = view.members.get(leader());
  redraw("logs", [columns, states, view.faults.down, isLive() && current()], () => {
    // Long numbers would touch each other.
    const every = indexes.at(-1) < 100 ? 1 : 5;
    const numbers = indexes.map((it) => html("span", { class: "cell" }, it % every ? "" : it));
    const ruler = html(
      "div",
      { class: "log ruler", "aria-hidden": true },
      html("span", {}),
      ...numbers,
    );
    const rows = view.ids.map((id) => drawLog(id, indexes, leads?.matches?.[id]));
    const set = (ids) => unbroken(`{${ids.join(" ")}}`);
    const old = leads?.outgoing ? `${set(leads.outgoing)} and ` : "";
    const hasChanged = states.some((state) => state.configurations);
    const text = leads && `A decision needs a majority of ${old}${set(leads.voters)}.`;
    return [ruler, ...rows, hasChanged && text ? html("p", {}, text) : ""];
  });
}

function drawLog(id, indexes, match) {
  const state = view.members.get(id);
  const cells = indexes.map((index) => {
    const marker = index === match && html("i", { class: "match" });
    const cell = (name, title, text) =>
      html(
        "span",
        { class: "cell", title, "aria-hidden": true },
        html("i", { class: `entry ${name}` }, text),
        marker,
      );
    if (index > state.last) {
      const isFarBehind = index === indexes[0] && index > 1;
      return cell("empty", `The log ends at index ${state.last}`, isFarBehind && "‹");
    }
    if (index <= state.purged) return cell("empty", `Entry ${index} is purged`, "·");
    const term = termAt(state, index);
    const stage = index <= state.commit ? "committed" : index <= state.durable ? "durable" : "new";
    const configuration = state.configurations?.[index];
    const title = `Entry ${index} of term ${term}, ${stage}. ${configuration ?? ""}`;
    return cell(`${stage} ${colour(term)} ${configuration ? "configuration" : ""}`, title, term);
  });
  const runs = state.terms.map(([first, term]) => `term ${term} from index ${first}`).join(", ");
  const summary =
    `Member ${id}: ${status(id)} in term ${state.term}, voted for ` +
    `${state.vote ?? "none"}. Last index ${state.last}, on disk ${state.durable}, committed ` +
    `${state.commit}. ${runs}`;
  const attributes = { "aria-label": summary, title: summary, "data-member": id, "data-focus": id };
  return html(
    "div",
    { class: `log ${status(id)} ${colour(state.term)}` },
    html(
      "button",
      { ...attributes, "aria-pressed": isLive() && id === current() },
      html("b", {}, id.slice(-3)),
      html("span", {}, status(id)),
    ),
    ...cells,
  );
}

function drawEvents() {
  const shown = [];
  for (let index = cursor; index >= 0 && shown.length < EVENTS_SHOWN; index -= 1) {
    const reasons = shownReasons(recording.frames[index]);
    if (reasons.length > 0) shown.push([index, recording.frames[index].at, reasons]);
  }
  redraw("events", shown, () =>
    shown.map(([index, at, reasons]) =>
      html(
        "li",
        {},
        html("button", { "data-frame": index, "data-focus": index, title: "Go here" }, clock(at)),
        html("div", {}, ...reasons.map(drawReason)),
      ),
    ),
  );
}

function drawReason({ level, text, section, function: path }) {
  const link = path && html("a", { href: `/source/${path}` }, path.split("/")[1]);
  const [, subject, rest] = unbroken(text).match(/^([\da-f]+(?= ))?(.*)$/s);
  const refusal = rest.match(REFUSAL)?.[0] ?? "";
  return html(
    "p",
    { class: refusal ? `${level} refusal` : level },
    subject && html("b", { class: "subject" }, subject),
    refusal && html("strong", {}, refusal),
    `${rest.slice(refusal.length)} `,
    path && html("small", {}, `${section} `, link),
  );
}

function drawActions() {
  const id = current();
  const button = (action) => document.querySelector(`[data-action="${action}"]`);
  for (const [action, command] of Object.entries(ACTIONS)) button(action).disabled = !command(id);
  $("selected").textContent = `Member ${id}`;
  button("kill").textContent = isDown(id) ? "Restart" : "Kill";
  button("pause").textContent = isPaused(id) ? "Resume process" : "Pause process";
  button("slow").ariaPressed = view.faults.slow.includes(id);
  const links = view.ids.filter((peer) => peer !== id).map((peer) => [peer, isCut(id, peer)]);
  redraw("cuts", [id, links], () =>
    links.map(([peer, cut]) =>
      html(
        "button",
        { "data-link": `${id} ${peer}`, "data-focus": peer, "aria-pressed": cut },
        `${id} → ${peer}`,
      ),
    ),
  );
}

/** A bar for each leader, and a tick for each caption, fault and violation. */
function drawTimeline() {
  Object.assign($("time"), { min: start(), max: recording.end });
  const x = (at) => (1000 * (at - start())) / Math.max(recording.end - start(), 1);
  const leads = new Map();
  const [bars, ticks] = [[], []];
  const end = (id, at) => {
    if (!leads.has(id)) return;
    const [from, term] = leads.get(id);
    bars.push([term, { class: colour(term), x: x(from), width: x(at) - x(from), y: 5, height: 5 }]);
    leads.delete(id);
  };
  for (const [id, state] of Object.entries(recording.earlier_members)) {
    const runs = !recording.earlier_faults.down.includes(id);
    if (runs && state.role === "leader") leads.set(id, [start(), state.term]);
  }
  for (const { at, member, state, faults, caption, reasons } of recording.frames) {
    if (state?.role === "leader" && !leads.has(member)) leads.set(member, [at, state.term]);
    if (state && state.role !== "leader") end(member, at);
    faults?.down.forEach((id) => end(id, at));
    const has = (level) => reasons?.some((reason) => reason.level === level);
    const tone = has("violation") ? "bad" : has("fault") ? "warn" : caption && "plain";
    const y2 = tone === "bad" ? 10 : 4;
    if (tone) ticks.push(svg("line", { class: tone, x1: x(at), x2: x(at), y1: 0, y2 }));
  }
  [...leads.keys()].forEach((id) => end(id, recording.end));
  bars.sort(([a], [b]) => a - b);
  $("terms").replaceChildren(...bars.map(([, bar]) => svg("rect", bar)), ...ticks);
}

/** Each line is a text and its class. */
function showCode(title, lines) {
  $("source-title").textContent = title;
  $("code").replaceChildren(
    ...lines.map(([text, name]) => html("span", { class: name }, `${text}\n`)),
  );
  $("source").showModal();
}

// The reader's input

const on = (id, listener) => $(id).addEventListener("click", () => (view ? listener() : null));

on("play", () => play(!isPlaying));
on("previous", () => step(-1));
on("next", () => step(1));
on("continue", continueStory);
on("back", () => {
  play(false);
  finishGlide();
  seekFrame(find(-1, hasCaption) ?? cursor);
});
on("close", () => $("source").close());
on("open", () => $("file").click());
on("more", () => {
  $("further").hidden = !$("further").hidden;
  $("more").ariaExpanded = !$("further").hidden;
  drawInstant();
});
$("menu").addEventListener("click", () => {
  $("menu").ariaExpanded = $("menu").ariaExpanded !== "true";
});
on("save", () => {
  const href = URL.createObjectURL(new Blob([storyText()]));
  html("a", { href, download: "saved.story" }).click();
  URL.revokeObjectURL(href);
});
on("share", () =>
  request(async () => {
    if (freePlay) setLink(commands());
    await navigator.clipboard.writeText(location.href);
    $("share").textContent = "Copied";
    setTimeout(() => ($("share").textContent = "Link"), 2000);
  }),
);
on("show-bug", () =>
  showCode(
    recording.bug.name,
    recording.bug.edits.flatMap((edit) => {
      const lines = (text, sign, name) =>
        text
          .trim()
          .split("\n")
          .map((it) => [`${sign} ${it}`, name]);
      const added = edit.after ? lines(edit.after, "+", "bad") : [];
      return [
        [`// In ${edit.file}, this bug changes only the following part.`, "comment"],
        ...lines(edit.before, "-", "good"),
        ...added,
        ["", ""],
      ];
    }),
  ),
);
on("shipped", () =>
  request(async () => {
    const from = recording.frames.find(hasCaption).at;
    const lines = recording.script.map((it) => it.text).filter((it) => !/^(say|expect) /.test(it));
    const title = `title ${recording.title}: the same actions on the shipped code`;
    begin(await run([title, ...lines]));
    setLink([title, ...lines]);
    seek(from);
    play(!isCalm());
  }),
);

$("file").addEventListener("change", () =>
  request(async () => {
    const text = await $("file").files[0].text();
    $("file").value = "";
    begin(await run([text]));
    setLink([text]);
  }),
);
$("detail").addEventListener("change", drawEvents);
$("time").addEventListener("input", () => {
  const time = Number($("time").value);
  play(false);
  glide = null;
  seek(time);
});

document.addEventListener("click", (event) => {
  const { action, member, link, frame } =
    event.target.closest("[data-action], [data-member], [data-link], [data-frame]")?.dataset ?? {};
  const source = event.target.closest("#events a");
  if (action) {
    // The selection stays with this member, also when it stops leading.
    const id = ACTIONS[action].length > 0 ? (selected = current()) : null;
    act(() => [ACTIONS[action](id)].filter(Boolean));
  } else if (link) {
    act(() => [toggleLink(...link.split(" "))]);
  } else if (member) {
    selected = member;
    drawFrame();
    drawInstant();
  } else if (frame) {
    play(false);
    seekFrame(Number(frame));
  } else if (source && !event.ctrlKey && !event.metaKey) {
    event.preventDefault();
    play(false);
    request(async () => {
      const lines = (await (await fetched(source.href)).text()).trimEnd().split("\n");
      showCode(
        source.textContent,
        lines.map((it) => [it, /^\s*\/\//.test(it) ? "comment" : ""]),
      );
    });
  }
});

document.addEventListener("keydown", (event) => {
  const isModified = event.altKey || event.ctrlKey || event.metaKey;
  if (!view || isModified || event.target.closest("select, dialog")) return;
  const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (direction) step(direction);
  else if (event.key === " " && !event.target.closest("button")) play(!isPlaying);
  else return;
  event.preventDefault();
});

new ResizeObserver(() => {
  if (!view) return;
  drawFrame();
  drawInstant();
}).observe($("stage"));

addEventListener("hashchange", () => request(route));

request(async () => {
  contents = await getJson("/contents");
  $("opened").hidden = !contents.opened;
  for (const { name, title, bug } of contents.stories) {
    $(bug ? "bugs" : "stories").append(html("li", {}, html("a", { href: `#${name}` }, title)));
  }
  await route();
});
