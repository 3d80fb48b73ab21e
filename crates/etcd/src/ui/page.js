// The page of a member (docs/operating/ui.md).
//
// Two loops load data into `state`: one the cluster, one what the current view shows. `render`
// builds the whole page from `state`, and changes only the nodes that differ.
//
// Invariants:
// 1. Data reaches the document only as text nodes and attribute values, never as markup.
// 2. Keys and values are byte strings: one character for each byte, so `<` sorts as the store does.
// 3. A paused or hidden page sends no requests by itself.

const CLUSTER_INTERVAL_MS = 250;
const VIEW_INTERVAL_MS = 1000;
// A view pauses this many times as long as it took to load, so a large store is asked less often.
const VIEW_PAUSE_FACTOR = 10;
const VIEW_PAUSE_MS_MAX = 15_000;
// A member that takes longer for the state of the cluster counts as gone.
const CLUSTER_TIMEOUT_MS = 3000;

const state = {
  cluster: null, // the last response of ui/data/cluster
  clusterAt: 0, // when it arrived
  watchedSince: 0, // since when the page has asked without a break, under the same leader
  failure: null, // why there is no later one
  samples: [], // the member's: one each ten seconds
  recent: [], // the page's own: one each second
  samplesAt: 0,
  spanMs: null, // of the charts, if the user has chosen one
  cursor: null, // the pointer's position on the charts, from 0 to 1
  isPaused: false,
  needsLogin: false,
  loginError: null,
  readable: null, // the ranges of keys that the user may read
  folders: new Map(), // how many entries each open folder shows; 0 for a closed one
  route: null,
  data: {}, // of the current view
  error: null, // of the current view
  refused: null, // the error of the user's last change
};

// ---- Requests ----------------------------------------------------------------------------------

class Refusal extends Error {}

const LOGIN_ERRORS = /invalid auth token|user name is empty|user name not found|auth store is old/;

async function send(path, body, signal, headers = {}) {
  const token = sessionStorage.getItem("token");
  const response = await fetch(`ui/${path}`, {
    method: body ? "POST" : "GET",
    headers: { "Jangada-Page": "1", ...(token && { Authorization: token }), ...headers },
    body,
    signal,
  });
  if (response.ok) return response;
  const text = await response.text();
  const error = isJson(text) ? JSON.parse(text) : { message: text };
  throw refusal(error.message ?? error.error.message);
}

function refusal(message) {
  if (LOGIN_ERRORS.test(message) && state.cluster) logOut("Your login has ended.");
  else if (LOGIN_ERRORS.test(message)) sessionStorage.removeItem("token");
  return new Refusal(message.replace("etcdserver: ", ""));
}

const summary = async (name, signal) => (await send(`data/${name}`, null, signal)).json();

// Fails at once while there is no leader, instead of waiting for one.
async function call(method, request, signal) {
  const headers = request.serializable ? {} : { "Grpc-Metadata-Hasleader": "true" };
  return (await send(`v3/${method}`, JSON.stringify(request), signal, headers)).json();
}

// Sorts after every key.
const NO_END = "\u0100";

function endOf(prefix) {
  let length = prefix.length;
  while (prefix[length - 1] === "\xff") length--;
  const stem = prefix.slice(0, length);
  if (!stem) return NO_END;
  return stem.slice(0, -1) + String.fromCharCode(stem.at(-1).charCodeAt(0) + 1);
}

const bounds = (from, end) =>
  ({ key: btoa(from || "\0"), range_end: btoa(end === NO_END ? "\0" : end) });

function decodeKeyValue(kv) {
  return {
    key: atob(kv.key),
    value: atob(kv.value ?? ""),
    created: Number(kv.create_revision ?? 0),
    revision: Number(kv.mod_revision),
    version: Number(kv.version ?? 0),
    lease: kv.lease && BigInt(kv.lease).toString(16),
  };
}

// Serializable, so that keys can be read on a learner and without a quorum.
async function range(request, signal) {
  const response = await call("kv/range", { ...request, serializable: true }, signal);
  const kvs = (response.kvs ?? []).map(decodeKeyValue);
  return { kvs, more: response.more, count: Number(response.count ?? 0) };
}

async function permissionsOf(role, signal) {
  const { perm = [] } = await call("auth/role/get", { role }, signal);
  return perm.map(({ permType = "READ", key = "", range_end = "" }) => {
    const [from, end] = [atob(key), atob(range_end)];
    return { type: permType, from, end: end === "\0" ? NO_END : end || `${from}\0` };
  });
}

// The parts of a prefix that the user may read, in order. The API refuses a range as a whole.
async function readable(prefix, signal) {
  const { user, auth_revision: revision } = state.cluster;
  let ranges = [{ from: "", end: NO_END }];
  if (user && state.readable?.revision === revision) {
    ranges = state.readable.ranges;
  } else if (user) {
    const { roles = [] } = await call("auth/user/get", { name: user }, signal);
    if (!roles.includes("root")) {
      const granted = (await Promise.all(roles.map((role) => permissionsOf(role, signal)))).flat();
      ranges = merged(granted.filter(({ type }) => type !== "WRITE"));
    }
    state.readable = { revision, ranges };
  }
  const last = endOf(prefix);
  return ranges
    .map(({ from, end }) => ({ from: from < prefix ? prefix : from, end: end < last ? end : last }))
    .filter(({ from, end }) => from < end);
}

function merged(ranges) {
  const disjoint = [];
  for (const { from, end } of ranges.toSorted((a, b) => (a.from < b.from ? -1 : 1))) {
    const last = disjoint.at(-1);
    if (!last || last.end < from) disjoint.push({ from, end });
    else if (last.end < end) last.end = end;
  }
  return disjoint;
}

// ---- Text --------------------------------------------------------------------------------------

const number = (value) => value.toLocaleString("en");
const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;
const rounded = (value) => number(value < 100 ? Number(value.toPrecision(2)) : Math.round(value));
const rate = (value) => `${rounded(value)}/s`;
const clock = (time) => new Date(time).toLocaleTimeString("en-GB");
const listed = (names) => new Intl.ListFormat("en-GB").format(names);

function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${rounded(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function latency(ms) {
  if (ms < 1) return `${rounded(ms * 1000)} µs`;
  return ms < 1000 ? `${rounded(ms)} ms` : `${rounded(ms / 1000)} s`;
}

function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3600)} h`;
  return `${number(Math.round(seconds / 86_400))} days`;
}

const hex = (value, digits) => value.toString(16).padStart(digits, "0");

const bytesOf = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

// `null` if the bytes are not UTF-8.
function textOf(bytes) {
  const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  try {
    return decoder.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return null;
  }
}

// Control characters, and those that hide or reorder text: one key could pass for another.
const INVISIBLE =
  /[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff]/g;

function escaped(character) {
  const code = character.charCodeAt(0);
  return code < 256 ? `\\x${hex(code, 2)}` : `\\u${hex(code, 4)}`;
}

const visible = (bytes) =>
  (textOf(bytes) ?? bytes.replace(/[\x80-\xff]/g, escaped)).replace(INVISIBLE, escaped);

const oneLine = (bytes) => visible(bytes).replace(/[\t\n]/g, escaped);

// Cuts before a byte that starts a character of UTF-8.
function beginning(bytes, length) {
  if (bytes.length <= length) return bytes;
  return bytes.slice(0, length).replace(/[\xc0-\xff][\x80-\xbf]{0,3}$/, "") + bytesOf("…");
}

// Kubernetes' protobuf begins with this, and then names the object's API version and kind.
const KUBERNETES_MAGIC = "k8s\0";
const KUBERNETES_TYPE = /^k8s\0\n[^]\n[^]([\w./-]+)\x12[^](\w+)/;

function preview(bytes) {
  const [, version, kind] = bytes.slice(0, 256).match(KUBERNETES_TYPE) ?? [];
  if (kind) return `(${size(bytes.length)}, ${kind} of ${version})`;
  const shown = beginning(bytes, 120);
  if (textOf(shown) === null || shown.includes("\0")) return `(${size(bytes.length)}, binary)`;
  return visible(shown).replace(/\s+/g, " ");
}

// ---- Values ------------------------------------------------------------------------------------

// Longer values are cut, and deeper ones are shown as text, so that no value can hang the page.
const VALUE_BYTES_MAX = 128 << 10;
const VALUE_DEPTH_MAX = 64;
const COLOURED_CHARACTERS_MAX = 64 << 10;
const DIFF_CELLS_MAX = 4_000_000;
const DIFF_LINES_MAX = 2000;

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// Keeps numbers, strings and the order of fields as they are written, which `JSON.parse` does not.
// A node is the text of a scalar, or has `items`: pairs of a name, if any, and a node.
function parseJson(text) {
  if (!/^\s*[[{]/.test(text) || !isJson(text)) return null;
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|[[\]{}]|[^\s,:[\]{}"]+/g).reverse();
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

function asJson(node, indent = "") {
  if (!node.items?.length) return node.items ? node.open + node.close : node;
  const line = ([name, item]) =>
    `${indent}  ${name ? `${name}: ` : ""}${asJson(item, `${indent}  `)}`;
  return `${node.open}\n${node.items.map(line).join(",\n")}\n${indent}${node.close}`;
}

// A string loses its quotes only if YAML cannot take it for anything else.
function asYaml(node, indent = "") {
  const isPlain = /^"(?!(?:true|false|null|yes|no|on|off|y|n)")[a-z/][\w./-]*"$/i;
  if (!node.items?.length) return isPlain.test(node) ? node.slice(1, -1) : asJson(node);
  const line = ([name, item]) => {
    const gap = name && item.items?.length ? `\n${indent}  ` : " ";
    return `${name ? `${asYaml(name)}:` : "-"}${gap}${asYaml(item, `${indent}  `)}`;
  };
  return node.items.map(line).join(`\n${indent}`);
}

function asHex(bytes) {
  const line = (row, index) => {
    const codes = Array.from(row, (byte) => hex(byte.charCodeAt(0), 2)).join(" ");
    return `${hex(index * 16, 6)}  ${codes.padEnd(47)}  ${row.replace(/[^ -~]/g, ".")}`;
  };
  return (bytes.match(/[^]{1,16}/g) ?? []).map(line).join("\n");
}

// The formats that fit a value, the best first, each with a function that writes it.
function formatsOf({ value, object }) {
  const bytes = beginning(value, VALUE_BYTES_MAX);
  const text = textOf(bytes);
  const plain = { Text: () => visible(bytes), Hex: () => asHex(value.slice(0, VALUE_BYTES_MAX)) };
  const isBinary = text === null || text.includes("\0");
  const node = parseJson(object ?? (isBinary ? "" : text));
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

function coloured(text) {
  if (COLOURED_CHARACTERS_MAX < text.length) return text;
  const parts = [];
  let done = 0;
  for (const { 0: token, index, groups } of text.matchAll(SYNTAX)) {
    const kind = Object.keys(groups).find((name) => groups[name]);
    parts.push(text.slice(done, index), h(`span.${kind}`, token));
    done = index + token.length;
  }
  return [...parts, text.slice(done)];
}

// Pairs of a sign (" ", "-" or "+") and a line, by the longest common subsequence.
function difference(oldText, newText) {
  const [before, after] = [oldText.split("\n"), newText.split("\n")];
  const [head, tail] = [[], []];
  while (before.length && before.at(-1) === after.at(-1)) {
    after.pop();
    tail.push([" ", before.pop()]);
  }
  while (head.length < before.length && before[head.length] === after[head.length]) {
    head.push([" ", before[head.length]]);
  }
  const [a, b] = [before.slice(head.length), after.slice(head.length)];
  // Without the table, all of `a` is removed and all of `b` is added.
  const fits = (a.length + 1) * (b.length + 1) <= DIFF_CELLS_MAX;
  const common = fits && Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; fits && 0 <= i; i--) {
    for (let j = b.length - 1; 0 <= j; j--) {
      const skipping = Math.max(common[i + 1][j], common[i][j + 1]);
      common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : skipping;
    }
  }
  const middle = [];
  for (let i = 0, j = 0; i < a.length || j < b.length; ) {
    const prefersOld = () => !fits || j === b.length || common[i][j + 1] <= common[i + 1][j];
    if (fits && a[i] === b[j]) middle.push([" ", a[i++], j++]);
    else if (i < a.length && prefersOld()) middle.push(["-", a[i++]]);
    else middle.push(["+", b[j++]]);
  }
  return [...head, ...middle, ...tail.reverse()];
}

// ---- Elements ----------------------------------------------------------------------------------

const SVG_TAGS = ["svg", "path"];
const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "onpointermove", "onpointerleave"];

// `h("a.plain", { href }, "text")` is an element with classes, attributes and children.
function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length) element.classList.add(...classes);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) element[name] = value;
    else if (value !== null && value !== undefined) setAttribute(element, name, value);
  }
  for (const child of children.flat(Infinity)) if (child) element.append(child);
  return element;
}

// The Content-Security-Policy allows styles only through the object model.
function setAttribute(element, name, value) {
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

// Makes `shown` equal to `wanted`. Nodes stay where possible, and with them the focus, the
// selection, and what the user has typed. Nodes with different `data-id` are never the same.
function patch(shown, wanted) {
  if (shown.nodeType === Node.TEXT_NODE) {
    if (shown.data !== wanted.data) shown.data = wanted.data;
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) setAttribute(shown, name, value);
  }
  for (const name of HANDLERS) if (shown[name] !== wanted[name]) shown[name] = wanted[name];
  const identity = (node) => `${node.nodeName} ${node.dataset?.id}`;
  const children = [...wanted.childNodes];
  const identities = new Set(children.map(identity));
  for (const child of [...shown.childNodes]) if (!identities.has(identity(child))) child.remove();
  let next = shown.firstChild;
  for (const child of children) {
    if (next && identity(next) === identity(child)) {
      patch(next, child);
      next = next.nextSibling;
    } else {
      shown.insertBefore(child, next);
    }
  }
  while (children.length < shown.childNodes.length) shown.lastChild.remove();
}

// A key is a byte string, and any other parameter is text. In the address both are UTF-8.
function href(view, parameters = {}) {
  const percent = (byte) => `%${hex(byte.charCodeAt(0), 2)}`;
  const pairs = Object.entries(parameters).filter(([, value]) => value).map(([name, value]) =>
    `${name}=${(name === "key" ? value : bytesOf(value)).replace(/[^\w./:-]/g, percent)}`);
  return `#${view}${pairs.length ? "?" : ""}${pairs.join("&")}`;
}

function routeOf(fragment) {
  const [name, ...pairs] = fragment.slice(1).split(/[?&]/);
  const byte = (_, code) => String.fromCharCode(parseInt(code, 16));
  const route = { view: VIEWS.has(name) ? name : "cluster" };
  for (const pair of pairs) {
    const [, name, value] = pair.match(/^(key|find|rev|base|depth|format|edit)=(.+)/) ?? [];
    const bytes = value?.replace(/%([\da-f]{2})/gi, byte);
    if (name) route[name] = name === "key" ? bytes : textOf(bytes);
  }
  return route;
}

const keyLink = (key, rev) => h("a.mono", { href: href("keys", { key, rev }) }, oneLine(key));
const leaseLink = (id) => h("a.mono", { href: href("leases", { find: id }) }, id);
const badge = (tone, text) => h(`span.badge.${tone}`, text);
const empty = (...text) => h("p.empty", text);
const loading = () => !state.error && empty("Loading…");
const facts = (pairs) =>
  h("dl", pairs.filter(Boolean).map(([name, value]) => h("div", h("dt", name), h("dd", value))));

// Text between backticks is a command. Only for the page's own sentences.
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", part) : part));

const notice = ({ tone, what, remedy, links }) =>
  h(`p.notice.${tone}`, h("strong", what), " ", withCode(remedy ?? ""), links);

function button(text, onclick, attributes = {}) {
  return h("button", { type: "button", onclick, ...attributes }, text);
}

function choice(label, options, chosen, choose) {
  const option = (text) => button(text, () => choose(text), { "aria-pressed": text === chosen });
  return h("div.choice", { role: "group", "aria-label": label }, options.map(option));
}

// On a narrow screen each row is a block, and each cell has its heading before it.
function table(headings, rows) {
  const cell = (content, at) => h("td", { "data-label": headings[at] }, h("div", content));
  return h("table",
    h("thead", h("tr", headings.map((heading) => h("th", { scope: "col" }, heading)))),
    h("tbody", rows.map(({ id, cells }) => h("tr", { "data-id": id }, cells.map(cell)))));
}

const TYPING_MS = 200;
let typing;

function searchField(label) {
  const oninput = ({ target }) => {
    clearTimeout(typing);
    typing = setTimeout(() => target.isConnected && adjust({ find: target.value }), TYPING_MS);
  };
  const value = state.route.find ?? "";
  return h("input", { type: "search", "aria-label": label, placeholder: label, value, oninput });
}

const heading = (title, ...controls) => h("div.heading", h("h1", title), controls);

// ---- Cluster: what is wrong --------------------------------------------------------------------

const DAY_S = 86_400;
// A member reports every ten seconds even while no page is open.
const REPORT_AGE_MS_MAX = 25_000;
// After this long all members know that a page is open, and report twice a second.
const NOTICED_MS = 12_000;
const LATE_MS = 3000;
// In ten minutes. A rolling restart of five members causes as many.
const ELECTIONS_MAX = 5;

const namesOf = (members) => listed(members.map(({ name }) => name));
const isOrAre = (members) => `${namesOf(members)} ${members.length === 1 ? "is" : "are"}`;

// Adds what follows from the facts to the member's response.
function assess(cluster) {
  const { members, load } = cluster;
  const isNamed = ({ id, name }) => name !== id;
  members.sort((a, b) =>
    isNamed(b) - isNamed(a) || a.name.localeCompare(b.name, "en", { numeric: true }));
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
function verdict() {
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
const pageOf = (member) => member.client_urls.find((url) => /^https?:\/\//.test(url));

const otherPages = ({ members, own }, fragment = "") => members
  .filter((member) => member !== own && pageOf(member))
  .map((member) => [" ", h("a", { href: pageOf(member) + fragment }, `Open ${member.name}`)]);

function failureNotice() {
  const { failure, cluster, clusterAt } = state;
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
function backupOf({ members }) {
  const reporting = members.filter(({ isCurrent, report }) => isCurrent && report.backup);
  const aged = ({ report: { backup }, report_age_ms }) =>
    ({ ...backup, age_ms: backup.age_ms + report_age_ms });
  const [newest] = reporting.map(aged)
    .sort((a, b) => (a.bytes === null) - (b.bytes === null) || a.age_ms - b.age_ms);
  const failing = reporting.filter(({ report }) => report.backup.is_failing);
  const keyless = reporting.filter(({ report }) => report.backup.has_wrong_key);
  return newest && { ...newest, failing, keyless };
}

// Up to where a restore is known to work, and when that was last tried.
function backupText({ bytes, age_ms, verified_revision, test_outcome, test_age_ms }) {
  if (bytes === null) return "no verified backup";
  const test = test_outcome ? `, restore test ${test_outcome} ${duration(test_age_ms)} ago` : "";
  return `backup of ${size(bytes)}, ${duration(age_ms)} ago, ` +
    `verified up to revision ${number(verified_revision)}${test}`;
}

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
function problemsOf(cluster) {
  const { own, leader, gone, voters, needed, reached, alarms, members, terms, now_ms } = cluster;
  const problems = [];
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
  return problems.sort((a, b) => (a.tone !== "bad") - (b.tone !== "bad"));
}

// What to do about each kind of notice. One without a kind is about a declared server that waits.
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

// ---- Cluster: members, terms and charts --------------------------------------------------------

const SPANS_MS = { "1 min": 60_000, "5 min": 300_000, "15 min": 900_000, "1 h": 3_600_000 };
const RECENT_MAX = 300;
const SAMPLES_INTERVAL_MS = 60_000;
// A line is interrupted where the member has missed a sample.
const SAMPLE_GAP_MS = 25_000;
const ELECTIONS_LISTED = 4;

// The member counts milliseconds since its start.
const timeOf = (memberMs) => state.clusterAt - (state.cluster.now_ms - memberMs);

function clusterView() {
  const { cluster } = state;
  const { tone, text } = verdict();
  const fitting = Object.values(SPANS_MS).find((span) => cluster.now_ms <= span);
  const spanMs = state.spanMs ?? fitting ?? SPANS_MS["1 h"];
  const problems = state.failure ? [] : problemsOf(cluster);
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

function roleOf(member) {
  if (!member.is_reachable) return ["bad", member.has_started ? "unreachable" : "never seen"];
  if (member === state.cluster.leader) return ["good", "leader"];
  if (!member.votes) return ["plain", member.is_learner ? "learner" : "joining"];
  return state.cluster.leader ? ["info", "follower"] : ["warn", "no leader"];
}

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

function memberCard(member, problem) {
  const { id, name, report, isCurrent, is_reachable } = member;
  const [roleTone, role] = roleOf(member);
  const [tone, progress] = progressOf(member);
  const page = member !== state.cluster.own && is_reachable && pageOf(member);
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

// One lane for each member that has led, and one for the times without a leader.
function timeline(spanMs) {
  const { terms, now_ms: now, members } = state.cluster;
  const periods = terms.map((term, at) => ({ ...term, end_ms: terms[at + 1]?.at_ms ?? now }));
  const shown = periods.filter(({ end_ms }) => now - spanMs < end_ms);
  const leaders = [...members.filter(({ votes }) => votes).map(({ name }) => name),
    ...shown.map(({ leader }) => leader).filter(Boolean)];
  const percent = (ms) => Math.min(100, (100 * (now - ms)) / spanMs);
  const bar = ({ term, leader, at_ms, end_ms }) => {
    const width = percent(at_ms) - percent(end_ms);
    return h(`span.${leader ? "good" : "bad"}`, {
      style: `right: ${percent(end_ms).toFixed(2)}%; width: ${width.toFixed(2)}%`,
      title: `Term ${term}, from ${clock(timeOf(at_ms))}, for ${duration(end_ms - at_ms)}`,
    }, leader && h("b", h("i", "term "), String(term)));
  };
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
function elections(periods) {
  const events = [];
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

function charts(spanMs) {
  const { samples, recent, cursor, cluster: { now_ms: now, load } } = state;
  const older = samples.filter(({ at_ms }) => at_ms < (recent[0]?.at_ms ?? now));
  const points = [...older, ...recent, { at_ms: now, load }]
    .map(({ at_ms, load }) => ({ at_ms, load, x: 100 - (100 * (now - at_ms)) / spanMs }))
    .filter((point, at, all) => 0 <= (all[at + 1] ?? point).x);
  const distance = ({ x }) => Math.abs(x - 100 * (cursor ?? 1));
  const pointed = points.reduce((best, point) => (distance(point) < distance(best) ? point : best));
  return h("div.charts", CHARTS.map((kind) => chart(kind, points, pointed)));
}

function chart({ title, of, write, lines }, points, pointed) {
  const peak = Math.max(0, ...points.map(({ load }) => load[lines[0]] ?? 0));
  const y = (value) => (100 - (92 * value) / (peak || 1)).toFixed(1);
  const runs = (line) => {
    const found = [];
    points.forEach(({ x, at_ms, load }, at) => {
      const before = points[at - 1];
      if (load[line] === null) return;
      if (!before || before.load[line] === null || SAMPLE_GAP_MS < at_ms - before.at_ms) {
        found.push([]);
      }
      found.at(-1).push([x.toFixed(2), y(load[line])]);
    });
    return found;
  };
  const stroke = (run) => `M${run.join("L")}h0`;
  const area = (run) => `M${run[0][0]},100L${run.join("L")}V100z`;
  const [value, median] = lines.map((line) => pointed.load[line]);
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

// ---- Keys --------------------------------------------------------------------------------------

const FOLDER_PAGE = 50;
const FOLDER_DEPTH_MAX = 32;
const HISTORY_PAGE = 10;

// The first keys and folders directly below a prefix. Skips over the keys of each folder, so the
// cost depends on what is shown and not on the size of the store.
async function listFolder(prefix, limit, signal) {
  const entries = [];
  for (let { from, end } of await readable(prefix, signal)) {
    while (from < end && entries.length <= limit) {
      const request = { ...bounds(from, end), limit: FOLDER_PAGE + 1, keys_only: true };
      const { kvs, more } = await range(request, signal);
      for (const { key } of kvs) {
        const slash = key.indexOf("/", prefix.length);
        const path = slash < 0 ? key : key.slice(0, slash + 1);
        if (entries.at(-1)?.path !== path) entries.push({ path, isFolder: 0 <= slash, keys: 0 });
        entries.at(-1).keys += 1;
      }
      if (!more) break;
      const last = entries.at(-1);
      from = `${kvs.at(-1).key}\0`;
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
async function listTree(prefix, known, signal, depth = 0) {
  const limit = state.folders.get(prefix) || FOLDER_PAGE;
  const folder = known?.limit === limit ? known : await listFolder(prefix, limit, signal);
  const withContent = async (entry) => {
    const { path, isFolder } = entry;
    const opens = isFolder && (folder.entries.length === 1 || state.route.key?.startsWith(path));
    if (opens && depth < FOLDER_DEPTH_MAX && !state.folders.has(path)) {
      state.folders.set(path, FOLDER_PAGE);
    }
    const isOpen = isFolder && state.folders.get(path);
    return { ...entry, open: isOpen && (await listTree(path, entry.open, signal, depth + 1)) };
  };
  return { ...folder, entries: await Promise.all(folder.entries.map(withContent)) };
}

// The API finds only prefixes, so the member has a search of its own for the page.
async function search(text, signal) {
  const { keys, examined, more } = await summary(`search?${btoa(bytesOf(text))}`, signal);
  return { text, keys: keys.map(atob), examined, more };
}

// Adds `object` to a version that holds an object of Kubernetes: the member's JSON of it.
async function withObject(kv, revision, signal) {
  if (!kv?.value.startsWith(KUBERNETES_MAGIC)) return kv;
  const response = await send(`data/object/${revision}?${btoa(kv.key)}`, null, signal);
  return { ...kv, object: await response.text() };
}

// The versions of a key, the newest first and without values, and the values of two of them.
async function loadKey(known, signal) {
  const { key, rev, base, depth = HISTORY_PAGE } = state.route;
  const read = async (revision, keys_only) => {
    try {
      return (await range({ key: btoa(key), revision, keys_only }, signal)).kvs[0];
    } catch (error) {
      if (!/compacted/.test(error.message)) throw error;
    }
  };
  const kept = known?.key === key ? known : { versions: [], values: [] };
  const newest = await read(0, true);
  const versions = [newest ?? (rev && (await read(rev, true)))].filter(Boolean);
  while (versions.length < depth && 1 < versions.at(-1)?.version) {
    const { revision, version, created } = versions.at(-1);
    const isPrevious = (other) => other.created === created && other.version === version - 1;
    if (revision <= state.cluster.compact_revision) break;
    const previous = kept.versions.find(isPrevious) ?? (await read(revision - 1, true));
    if (!previous) break;
    versions.push(previous);
  }
  // A compaction keeps the version that was current at its revision, but only under that revision.
  const valueAt = async (revision) => {
    const at = Math.max(revision, state.cluster.compact_revision);
    return revision && (kept.values.find((value) => value?.revision === Number(revision)) ??
      withObject(await read(at, false), at, signal));
  };
  const shown = await valueAt(rev ?? newest?.revision);
  const preceding = versions.find(({ revision }) => revision < shown?.revision);
  const before = await valueAt(base ?? preceding?.revision);
  const isCompacted = versions.length < depth && 1 < versions.at(-1)?.version;
  return { key, newest, versions, values: [shown, before], isCompacted };
}

async function loadKeys(data, signal) {
  const { key, find } = state.route;
  const stamp = [state.cluster.revision, state.cluster.auth_revision].join();
  if (data.stamp === stamp) return;
  data.selected = key && (await loadKey(data.selected, signal));
  data.panel = key && valuePanels(data.selected, data.panel);
  render();
  // After a click, only what is new is loaded, so that it appears at once. The rest follows.
  const known = data.stamp === null && data.tree;
  if (!find) data.tree = await listTree("", known, signal);
  else if (data.found?.text !== find) data.found = await search(find, signal);
  data.stamp = known ? "" : stamp;
}

function keysView({ tree, found, selected, panel }) {
  const { key, find, edit } = state.route;
  const create = state.cluster.may_write &&
    button("New key", () => go("keys", { find, edit: "new" }));
  const list = find ? found && matchList(found) : tree && (tree.entries.length
    ? folderList(tree)
    : empty(withCode(state.cluster.user
      ? "There are no keys that your roles may read."
      : "There are no keys yet. Write one: `jangada put greeting hello`")));
  let detail = empty("Choose a key to see its value and its history.");
  if (edit === "new" && create) detail = editor({ key: "", value: "", revision: 0 });
  else if (key) detail = selected?.key === key ? keyDetail(selected, panel) : loading();
  return [
    heading("Keys", searchField("Search keys"), create),
    h(`div.browser${key || edit ? ".chosen" : ""}`,
      h("nav.card.tree", { "aria-label": "Keys" }, list || loading()),
      h("section.card.detail", { "data-id": key }, detail)),
  ];
}

function keyItem(key, label) {
  const target = href("keys", { find: state.route.find, key });
  const current = key === state.route.key ? "true" : null;
  const text = oneLine(beginning(label, 512)) || "(this prefix)";
  return h("li", { "data-id": key }, h("a.mono", { href: target, "aria-current": current }, text));
}

function folderList({ prefix, entries, more }) {
  const show = (path, limit) => {
    state.folders.set(path, limit);
    reload();
  };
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

function matchList({ keys, examined, more }) {
  const matches = count(keys.length, "match", "matches");
  const status = more ? `The first ${matches}` : `${matches} among ${count(examined, "key")}`;
  return [h("p.muted", status), h("ul", keys.map((key) => keyItem(key, key)))];
}

// Formats and compares values only when they change, not for each frame.
function valuePanels({ values: [shown, before] }, known) {
  const stamp = [shown?.key, shown?.revision, before?.revision, state.route.format].join();
  if (!shown || known?.stamp === stamp) return shown && known;
  const formats = formatsOf(shown);
  const names = Object.keys(formats);
  const format = names.includes(state.route.format) ? state.route.format : names[0];
  const text = formats[format]();
  const isStructured = format === "JSON" || format === "YAML";
  const value = h(`pre.value.${format}`, { tabindex: 0 }, isStructured ? coloured(text) : text);
  const earlier = before && formatsOf(before);
  const write = earlier && (earlier[format] ?? earlier.Text ?? earlier.YAML);
  const diff = before && diffPanel(difference(write(), text));
  const isWhole = shown.value.length <= VALUE_BYTES_MAX || (shown.object && isStructured);
  return { stamp, names, format, value, diff, isWhole };
}

// Changed lines, with three unchanged ones around them.
function diffPanel(lines) {
  const isChanged = ([sign]) => sign !== " ";
  if (!lines.some(isChanged)) return h("p.muted", "What is shown of the two values is equal.");
  const isNear = (at) => lines.slice(Math.max(0, at - 3), at + 4).some(isChanged);
  const rows = [];
  for (let at = 0; at < lines.length; ) {
    const first = at++;
    while (!isNear(first) && at < lines.length && !isNear(at)) at++;
    const [sign, line] = lines[first];
    // A note about a single line would be no shorter than the line.
    rows.push(at - first === 1 ? [{ "+": "ins", "-": "del", " ": "span" }[sign], `${sign} ${line}`]
      : ["span.omitted", `${number(at - first)} unchanged lines`]);
  }
  if (DIFF_LINES_MAX < rows.length) {
    const note = `The difference is longer. These were its first ${number(DIFF_LINES_MAX)} lines.`;
    rows.splice(DIFF_LINES_MAX, Infinity, ["span.omitted", note]);
  }
  return h("pre.diff", { tabindex: 0 }, rows.map(([tag, text]) => h(tag, text)));
}

function keyDetail({ key, newest, versions, values: [shown, before], isCompacted }, panel) {
  const { find, rev, edit, depth = HISTORY_PAGE } = state.route;
  const title = [
    h("a.back", { href: href("keys", { find }) }, "← All keys"),
    h("h2.mono", oneLine(beginning(key, 2048))),
  ];
  if (!shown) {
    return [title, empty(rev ? `Revision ${rev} has no such key, or is compacted.`
      : "This key does not exist.")];
  }
  const isNewest = shown.revision === newest?.revision;
  // A text area would change other bytes, and line endings.
  const isEditable = textOf(shown.value) !== null && !/[\0\r]/.test(shown.value);
  if (edit && isEditable && state.cluster.may_write) return [title, editor(shown)];
  const remove = () => confirm(`Delete ${oneLine(key)}?`) &&
    change(shown, { request_delete_range: { key: btoa(key) } }, { find });
  const version = ({ revision, version }) => h("li", { "data-id": revision }, h("a", {
    href: href("keys", { ...state.route, view: null, base: null,
      rev: revision === newest?.revision ? null : revision }),
    "aria-current": revision === shown.revision ? "true" : null,
    title: `Version ${version}`,
  }, number(revision)));
  const option = ({ revision }) => h("option", {
    "data-id": revision, value: revision, selected: revision === before.revision ? "" : null,
  }, number(revision));
  const others = versions.filter(({ revision }) => revision !== shown.revision);
  return [
    title,
    facts([
      ["Revision", [number(shown.revision), " ",
        !isNewest && badge("warn", newest ? "not the newest" : "deleted since")]],
      ["Version", number(shown.version)],
      ["Create revision", number(shown.created)],
      ["Size", size(shown.value.length)],
      shown.lease && ["Lease", leaseLink(shown.lease)],
    ]),
    h("div.heading", choice("Format", panel.names, panel.format, (format) => adjust({ format })),
      state.cluster.may_write && isNewest && h("div.actions",
        isEditable && button("Edit", () => adjust({ rev: shown.revision, edit: "value" })),
        button("Delete", remove, { class: "danger" }))),
    shown.value ? panel.value.cloneNode(true) : empty("The value is empty."),
    !panel.isWhole && h("p.muted", `Only the first ${size(VALUE_BYTES_MAX)} are shown.`),
    h("h3", "History, by revision"),
    h("ol.versions", versions.map(version),
      isCompacted && h("li.muted", "Older ones are compacted."),
      !isCompacted && 1 < versions.at(-1)?.version &&
        h("li", button("Older", () => adjust({ depth: 2 * depth })))),
    before && [
      h("h3", h("label", "Difference from revision ",
        h("select", { "data-id": `${before.revision} ${shown.revision}`,
          onchange: ({ target }) => adjust({ base: target.value }) }, others.map(option)),
        ` to ${number(shown.revision)}`)),
      panel.diff.cloneNode(true),
    ],
  ];
}

function editor(kv) {
  const { find } = state.route;
  const onsubmit = (event) => {
    event.preventDefault();
    const fields = event.target.elements;
    const key = kv.key || bytesOf(fields.key.value);
    const value = btoa(bytesOf(fields.value.value));
    const put = { key: btoa(key), value, ignore_lease: Boolean(kv.lease) };
    change({ ...kv, key }, { request_put: put }, { find, key });
  };
  return h("form.editor", { onsubmit },
    !kv.key && h("label", "Key", h("input.mono", { name: "key", required: "" })),
    h("label", "Value",
      h("textarea.mono", { name: "value", rows: 12, spellcheck: false }, textOf(kv.value))),
    h("div.actions", h("button.primary", "Save"),
      button("Cancel", () => go("keys", { find, key: kv.key }))));
}

// Changes a key only if it still is as the page shows it.
function change({ key, revision }, operation, next) {
  return act(async () => {
    const compare = [{ key: btoa(key), target: "MOD", mod_revision: revision }];
    const { succeeded } = await call("kv/txn", { compare, success: [operation] });
    if (succeeded) return go("keys", next);
    throw new Refusal(revision ? "another client has changed the key meanwhile" : "the key exists");
  });
}

// ---- Usage -------------------------------------------------------------------------------------

async function loadUsage(data, signal) {
  const { key: prefix = "" } = state.route;
  const { revision, compact_revision, auth_revision } = state.cluster;
  const stamp = [revision, compact_revision, auth_revision].join();
  if (data.stamp === stamp) return;
  Object.assign(data, await summary(`usage?${btoa(prefix)}`, signal), { prefix, stamp });
}

// A link for the whole store, and one for each folder on the way to `prefix`.
function breadcrumbs(prefix) {
  let key = "";
  const crumb = (part) => h("a.mono", { href: href("usage", { key: key += part }) }, oneLine(part));
  return h("nav.crumbs", { "aria-label": "Prefix" }, h("a", { href: href("usage") }, "All keys"),
    (prefix.match(/[^][^/]*\/?/g) ?? []).map(crumb));
}

function usageView({ prefix, total, revisions, largest, busiest }) {
  const shown = state.route.key ?? "";
  const title = [heading("Usage"), breadcrumbs(shown)];
  if (prefix !== shown) return [title, loading()];
  const weight = ({ bytes, older_bytes }) => bytes + older_bytes;
  const meter = (value, max, text) =>
    [h("progress", { value, max, "aria-hidden": true }), ` ${text}`];
  const ranking = (name, rows, headings, cells, none) => {
    const row = ([id, figures]) => {
      const key = atob(id);
      const view = key.endsWith("/") && key !== prefix ? "usage" : "keys";
      const link = h("a.mono", { href: href(view, { key }) }, oneLine(beginning(key, 512)));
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

// ---- Clients -----------------------------------------------------------------------------------

const LIMITS = {
  stream_bytes: "memory for calls and watchers",
  request_bytes: "memory for requests",
  response_bytes: "memory for responses",
  write_bytes: "memory for writes",
  disk_reads: "reads from the disk",
  rate: "requests a second",
};

// A rate is the difference between two responses. A closed connection takes its count with it.
async function loadClients(data, signal) {
  const response = await summary("clients", signal);
  const seconds = (response.now_ms - data.now_ms) / 1000;
  for (const client of response.clients) {
    const before = data.clients?.find((other) => other.client === client.client);
    const added = before && Math.max(0, client.requests - before.requests);
    if (before && 0 < seconds) client.rate = added / seconds;
  }
  Object.assign(data, response);
}

function clientsView({ clients, count: total, limited, slow, slow_ms }) {
  const title = [heading(`Clients of ${state.cluster.own.name}`),
    h("p.muted", "Each member knows its own clients.", otherPages(state.cluster, "#clients"),
      state.cluster.user && " Only the role root sees them.")];
  if (!clients) return [title, loading()];
  const name = (text) => oneLine(bytesOf(text));
  const ago = (ms) => `${duration(ms)} ago`;
  const section = (id, text, headings, rows, none) =>
    h(`section.card.${id}`, h("h2", text), rows.length ? table(headings, rows) : empty(none));
  const connected = (client) => ({ id: client.client, cells: [
    h("strong", name(client.client)), h("span.mono", client.addresses.join(" ")),
    number(client.connections), number(client.requests),
    client.rate === undefined ? "–" : rate(client.rate), size(client.memory_bytes),
  ] });
  const incident = ({ client, limit, action, count, age_ms }) => ({
    id: [client, limit, action].join(),
    cells: [h("strong", name(client)), badge(action === "waited" ? "warn" : "bad", action),
      LIMITS[limit] ?? limit, number(count), ago(age_ms)],
  });
  const call = ({ age_ms, took_ms, method, remote, request, response_bytes, error }, id) => ({
    id,
    cells: [ago(age_ms), latency(took_ms), h("span.mono", remote ?? ""), method,
      h("code", name(request ?? "")),
      error ? [badge("bad", "failed"), " ", name(error)] : size(response_bytes)],
  });
  const listed = clients.length < total ? `, the busiest ${clients.length} of them` : "";
  return [
    title,
    section("connected", `${number(total)} connected${listed}`,
      ["Client", "From", "Connections", "Requests", "Rate", "Memory"], clients.map(connected),
      "No client is connected."),
    section("limited", "Limited", ["Client", "Outcome", "Limit", "Times", "Last"],
      limited.map(incident), "No limit has acted on a client since the member started."),
    section("slow", `Slower than ${latency(slow_ms)}`,
      ["Ended", "Took", "From", "Call", "Request", "Response"], slow.map(call),
      "No request has been that slow since the member started."),
  ];
}

// ---- Watch -------------------------------------------------------------------------------------

const EVENTS_SHOWN = 100;
// No reader follows more, and each event costs the member its translation to JSON. Beyond these
// limits the page ends its watch, and starts another after the view's pause.
const EVENTS_PER_SECOND_MAX = 100;
const WATCH_BYTES_PER_SECOND_MAX = 1 << 20;

async function* linesOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (let piece; !(piece = await reader.read()).done; ) {
      const lines = (rest + piece.value).split("\n");
      rest = lines.pop();
      yield* lines;
    }
  } finally {
    reader.cancel().catch(() => {}); // The stream has failed already.
  }
}

async function loadWatch(data, signal) {
  const prefix = bytesOf(state.route.find ?? "");
  if (data.prefix !== prefix) Object.assign(data, { prefix, events: [], serial: 0, isOpen: false });
  const ranges = await readable(prefix, signal);
  if (!ranges.length) throw new Refusal("your roles may read no key with this prefix");
  if (!isRunning()) return;
  const add = (event) => {
    data.events.unshift({ ...event, id: data.serial++, time: Date.now() });
    data.events.splice(EVENTS_SHOWN);
  };
  const requests = ranges.map(({ from, end }) => ({ create_request: bounds(from, end) }));
  const body = requests.map((request) => JSON.stringify(request)).join("\n");
  let second = { began: 0 };
  for await (const line of linesOf(await send("v3/watch", body, signal))) {
    const { result, error } = JSON.parse(line);
    if (error || result.canceled) throw refusal(error?.message ?? result.cancel_reason);
    const revision = Number(result.header.revision);
    if (result.created && data.isOpen && data.revision < revision) {
      add({ skipped: [data.revision + 1, revision] });
    }
    const events = result.events ?? [];
    for (const { type = "PUT", kv } of events.slice(-EVENTS_SHOWN)) {
      const { key, value, revision } = decodeKeyValue(kv);
      add({ type, key, revision, value: preview(value) });
    }
    data.revision = events.length ? Number(events.at(-1).kv.mod_revision) : revision;
    data.isOpen = true;
    state.error = null;
    render();
    if (second.began + 1000 < Date.now()) second = { began: Date.now(), events: 0, bytes: 0 };
    second.events += events.length;
    second.bytes += line.length;
    if (EVENTS_PER_SECOND_MAX < second.events || WATCH_BYTES_PER_SECOND_MAX < second.bytes) return;
  }
}

function watchView({ events, isOpen }) {
  const current = state.cluster.members.filter(({ isCurrent }) => isCurrent);
  const total = (field) => current.reduce((sum, { report }) => sum + report[field], 0);
  const row = ({ id, time, skipped, revision, type, key, value }) => ({
    id,
    cells: skipped
      ? [clock(time), "", badge("warn", "skipped"), h("span.muted",
        `revisions ${skipped.map(number).join(" to ")}`), ""]
      : [clock(time), number(revision), badge(type === "PUT" ? "info" : "bad", type.toLowerCase()),
        keyLink(beginning(key, 512), type === "PUT" ? revision : revision - 1), h("code", value)],
  });
  return [
    heading("Watch", searchField("Prefix of keys")),
    h("p.muted", `The cluster has ${count(total("watchers"), "watcher")}, ` +
      `${number(total("slow_watchers"))} of them behind. ` +
      `Above ${EVENTS_PER_SECOND_MAX} changes a second this page skips some.`),
    h("section.card.events", events?.length
      ? table(["Time", "Revision", "Change", "Key", "Value"], events.map(row))
      : isOpen ? empty("Watching. Changes appear here as they happen.") : loading()),
  ];
}

// ---- Leases, locks and elections ---------------------------------------------------------------

const filtered = (name) => async (data, signal) => {
  Object.assign(data, await summary(`${name}?${btoa(bytesOf(state.route.find ?? ""))}`, signal));
};

const timeLeft = (seconds) => (seconds === null ? "unknown" : duration(seconds * 1000));

function leasesView({ leases, count: total }) {
  const revoke = ({ id, key_count }) =>
    confirm(`Revoke lease ${id}, and delete its ${count(key_count, "key")}?`) && act(() => {
      const signed = id.startsWith("-") ? -BigInt(`0x${id.slice(1)}`) : BigInt(`0x${id}`);
      return call("lease/revoke", { ID: String(signed) });
    });
  const { may_write } = state.cluster;
  const row = (lease) => {
    const { id, ttl_s, remaining_s, keys, key_count } = lease;
    const meter = { max: ttl_s, value: remaining_s ?? 0, "aria-hidden": true };
    const cells = [
      h("span.mono", id),
      [h("progress", meter), ` ${timeLeft(remaining_s)} of ${duration(ttl_s * 1000)}`],
      h("ul", keys.map((key) => h("li", keyLink(atob(key)))), !key_count && h("li.muted", "none"),
        keys.length < key_count && h("li.muted", `and ${number(key_count - keys.length)} more`)),
    ];
    if (may_write) cells.push(button("Revoke", () => revoke(lease), { class: "danger" }));
    return { id, cells };
  };
  const headings = ["Lease", "Time left", "Keys"].concat(may_write ? "Action" : []);
  return [
    heading("Leases", searchField("Search IDs and keys")),
    h("p.muted", "When a lease ends, its keys are deleted. ", leases?.length < total &&
      `These are the first ${leases.length} of ${number(total)}; a search finds the others.`),
    h("section.card.leases", !leases ? loading()
      : leases.length ? table(headings, leases.map(row)) : empty("No lease was found.")),
  ];
}

function lockCard({ name, count: total, queue }) {
  const isElection = queue.some(({ value, lease }) => value && lease);
  const waiter = ({ key, value, lease, other_key, remaining_s, create_revision }, at) => {
    const role = at ? badge("plain", "waits") : badge("good", isElection ? "leads" : "holds");
    const who = value ? h("strong", preview(atob(value)))
      : other_key && h("strong", "the client with the key ", keyLink(atob(other_key)));
    const session = lease
      ? ["lease ", leaseLink(lease)]
      : [keyLink(atob(key)), " has no lease and never expires"];
    const standing = at ? `place ${at} in the queue` : `fencing token ${create_revision}`;
    const details = [lease && remaining_s !== null && `${timeLeft(remaining_s)} left`, standing]
      .filter(Boolean).join(" · ");
    return h("li", { "data-id": key }, role, h("div", h("p", who || h("strong", session)),
      h("p.muted", who && [session, " · "], details)));
  };
  const waiting = total === 1 ? "none" : number(total - 1);
  return h("section.card.lock", { "data-id": name },
    h("div.title", h("h2.mono", oneLine(atob(name))),
      h("span.muted", `${isElection ? "election" : "lock"} · ${waiting} waiting`)),
    h("ol", queue.map(waiter)),
    queue.length < total && h("p.muted", `and ${number(total - queue.length)} more`));
}

function locksView({ locks, more }) {
  return [
    heading("Locks and elections", searchField("Search names")),
    h("p.muted", "Clients that wait take their turns from top to bottom. ",
      more && `These are the first ${locks.length}; a search finds the others.`),
    !locks ? loading() : locks.length ? h("div.locks", locks.map(lockCard)) : h("section.card",
      empty(withCode("No lock or election was found. Take one: `jangada lock reports`"))),
  ];
}

// ---- Services ----------------------------------------------------------------------------------

// Consul's API keeps its catalog as JSON below these keys (docs/consul/reference.md).
const CATALOG = { instances: "/consul/service/", checks: "/consul/check/", nodes: "/consul/node/" };
const RECORDS_LOADED_MAX = 50_000;
const SERVICES_SHOWN_MAX = 50;
const INSTANCES_SHOWN_MAX = 50;
// From the best to the worst.
const HEALTH = new Map([["passing", "good"], ["warning", "warn"], ["critical", "bad"]]);

// The objects below a prefix that the user may read. Other values are skipped, as the API does.
async function records(prefix, signal) {
  const ranges = await readable(prefix, signal);
  const parts = await Promise.all(ranges.map(({ from, end }) =>
    range({ ...bounds(from, end), limit: RECORDS_LOADED_MAX }, signal)));
  const texts = parts.flatMap(({ kvs }) => kvs.map(({ value }) => textOf(value)));
  const objects = texts.filter(isJson).map((text) => JSON.parse(text));
  const list = objects.filter((it) => it?.Node && !it.RemovedMs);
  return { list, more: parts.some(({ more }) => more) };
}

async function loadServices(data, signal) {
  const name = bytesOf((state.route.find ?? "").toLowerCase());
  const [instances, checks, nodeChecks, nodes] = await Promise.all([
    records(CATALOG.instances + name, signal),
    records(CATALOG.checks + name, signal),
    records(`${CATALOG.checks}/`, signal),
    records(CATALOG.nodes, signal),
  ]);
  const owner = (node, id) => JSON.stringify([node, id ?? ""]);
  const all = [...nodeChecks.list, ...checks.list.filter(({ ServiceID }) => ServiceID)];
  const checksOf = Map.groupBy(all, ({ Node, ServiceID }) => owner(Node, ServiceID));
  const addresses = new Map(nodes.list.map(({ Node, Address }) => [Node, Address]));
  const rank = ({ Status }) => [...HEALTH.keys()].indexOf(Status);
  const joined = instances.list.map((instance) => {
    const { Node, ID, Address } = instance;
    const own = [owner(Node), owner(Node, ID)].flatMap((it) => checksOf.get(it) ?? []);
    const worst = Math.max(0, ...own.map(rank));
    return { ...instance, Address: Address || addresses.get(Node), checks: own, worst };
  });
  // The sort is stable, so the services come by their worst instance, and then by name.
  joined.sort((a, b) => b.worst - a.worst);
  data.services = [...Map.groupBy(joined, ({ Service }) => String(Service).toLowerCase())];
  data.more = instances.more || checks.more;
}

// A badge for each status, with the number of its instances.
function healthTally(instances) {
  return [...HEALTH].map(([status, tone], rank) => {
    const total = instances.filter(({ worst }) => worst === rank).length;
    return total && [badge(tone, `${number(total)} ${status}`), " "];
  });
}

function serviceCard([name, instances]) {
  const shown = (text) => oneLine(bytesOf(String(text ?? "")));
  const check = ({ Status, Name, Output }) => h("li",
    badge(HEALTH.get(Status) ?? "plain", shown(Status)), " ", shown(Name),
    Output && h("span.muted", ` · ${shown(Output).slice(0, 200)}`));
  const row = ({ ID, Node, Address, Port, Tags, checks }) => ({
    id: JSON.stringify([Node, ID]),
    cells: [h("strong", shown(ID)), shown(Node),
      h("span.mono", shown(Address), Port && ` port ${shown(Port)}`),
      shown([Tags].flat().join(", ")),
      h("ul", checks.map(check), !checks.length && h("li.muted", "none"))],
  });
  const worstFirst = instances.slice(0, INSTANCES_SHOWN_MAX);
  const hidden = instances.length - worstFirst.length;
  return h("section.card.service", { "data-id": name },
    h("div.title", h("h2.mono", shown(name)), h("span", healthTally(instances))),
    table(["Instance", "Node", "Address", "Tags", "Checks"], worstFirst.map(row)),
    hidden && h("p.muted", `and ${number(hidden)} more`));
}

function servicesView({ services, more }) {
  const cards = services?.slice(0, SERVICES_SHOWN_MAX).map(serviceCard);
  const hidden = services && services.length - cards.length;
  return [
    heading("Services", searchField("Name begins with")),
    h("p.muted", "Registered through Consul's API. What is failing comes first. ",
      more && "The catalog is too large to load, so the counts are incomplete. Search by name."),
    services && h("p", healthTally(services.flatMap(([, instances]) => instances))),
    !services ? loading() : services.length ? cards : h("section.card",
      empty(withCode("No service was found. Members take them with `--listen-consul-urls`."))),
    hidden && h("p.muted", `and ${number(hidden)} more services; search by name`),
  ];
}

// ---- Users and roles ---------------------------------------------------------------------------

// Each takes a request.
const USERS_MAX = 200;

async function loadUsers(data, signal) {
  const { user, auth_revision } = state.cluster;
  const { find = "" } = state.route;
  if (data.stamp === auth_revision) return;
  const rolesOf = async (name) => (await call("auth/user/get", { name }, signal)).roles ?? [];
  const own = user && (await rolesOf(user));
  const seesAll = !user || own.includes("root");
  const lists = seesAll
    ? { ...await call("auth/user/list", {}, signal), ...await call("auth/role/list", {}, signal) }
    : { users: [user], roles: own };
  const [users, roles] = [lists.users ?? [], lists.roles ?? []]
    .map((names) => names.filter((name) => name.includes(find)));
  const each = (names, load) =>
    Promise.all(names.slice(0, USERS_MAX).map(async (name) => [name, await load(name)]));
  Object.assign(data, {
    users: await each(users, rolesOf),
    roles: await each(roles, (role) => (role === "root" ? null : permissionsOf(role, signal))),
    more: USERS_MAX < Math.max(users.length, roles.length),
    seesAll,
    stamp: auth_revision,
  });
}

function permission({ type, from, end }) {
  const verb = { READ: "read", WRITE: "write", READWRITE: "read and write" }[type];
  const code = (key) => h("code", oneLine(key));
  let keys = ["keys from ", code(from), end !== NO_END && [" until before ", code(end)]];
  if (from <= "\0" && end === NO_END) keys = "all keys";
  else if (end === `${from}\0`) keys = ["the key ", code(from)];
  else if (end === endOf(from)) keys = ["keys with the prefix ", code(from)];
  return h("li", badge(type === "READ" ? "info" : "warn", verb), " ", keys);
}

function usersView({ users, roles, seesAll, more }) {
  const name = (text) => oneLine(bytesOf(text));
  const userRow = ([id, roles]) =>
    ({ id, cells: [h("strong", name(id)), roles.map(name).join(", ") || "none"] });
  const roleRow = ([id, granted]) => ({ id, cells: [h("strong", name(id)),
    !granted ? "everything" : granted.length ? h("ul", granted.map(permission)) : "nothing"] });
  const card = (headings, rows, none) =>
    h("section.card", rows.length ? table(headings, rows) : empty(none));
  return [
    heading("Users and roles", searchField("Search names")),
    !state.cluster.user && notice({ tone: "warn", what: "Authentication is off.", remedy:
      "Every client may do everything. Run `jangada user add root` and `jangada auth enable`." }),
    users && !seesAll && h("p.muted", "Only the role root shows other users and roles."),
    more && h("p.muted", `These are the first ${USERS_MAX}; a search finds the others.`),
    !users ? loading() : h("div.users",
      card(["User", "Roles"], users.map(userRow), "No user was found."),
      card(["Role", "May"], roles.map(roleRow), "No role was found.")),
  ];
}

function loginForm() {
  const onsubmit = async (event) => {
    event.preventDefault();
    const request = Object.fromEntries(new FormData(event.target));
    try {
      sessionStorage.setItem("token", (await call("auth/authenticate", request)).token);
      state.loginError = null;
    } catch ({ message }) {
      const reason = /no leader/.test(message) ? "the cluster has no leader" : message;
      update({ loginError: `The login failed: ${reason}.` });
    }
  };
  const { loginError } = state;
  const field = (label, attributes) =>
    h("label", label, h("input", { required: "", ...attributes }));
  return h("form.card.login", { onsubmit },
    h("h1", "Log in"),
    h("p.muted", "This cluster has authentication enabled. You see what your roles allow."),
    field("User", { name: "name", autocomplete: "username", autocapitalize: "none" }),
    field("Password", { name: "password", type: "password", autocomplete: "current-password" }),
    h("button.primary", "Log in"),
    h("div", { role: "alert" }, loginError && notice({ tone: "bad", what: loginError })));
}

// Forgets everything that the user was allowed to see.
function logOut(loginError = null) {
  sessionStorage.removeItem("token");
  viewLoop?.abort();
  update({ needsLogin: true, loginError, cluster: null, readable: null, data: {}, error: null,
    refused: null, folders: new Map(), samples: [], recent: [], samplesAt: 0, isPaused: false });
}

// ---- The page ----------------------------------------------------------------------------------

const VIEWS = new Map([
  ["cluster", { title: "Cluster", show: clusterView }],
  ["keys", { title: "Keys", show: keysView, load: loadKeys }],
  ["usage", { title: "Usage", show: usageView, load: loadUsage }],
  ["watch", { title: "Watch", show: watchView, load: loadWatch, isStream: true }],
  ["leases", { title: "Leases", show: leasesView, load: filtered("leases") }],
  ["locks", { title: "Locks", show: locksView, load: filtered("locks") }],
  ["services", { title: "Services", show: servicesView, load: loadServices }],
  ["clients", { title: "Clients", show: clientsView, load: loadClients }],
  ["users", { title: "Users", show: usersView, load: loadUsers }],
]);

function masthead() {
  const { cluster, route, isPaused } = state;
  const icon = h("img", { src: "ui/icon.svg", alt: "" });
  const brand = h("a.brand", { href: "#cluster" }, icon, "Jangada");
  if (!cluster) return h("header.masthead", brand);
  const { tone, word } = verdict();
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
      cluster.user && button(`Log out ${cluster.user}`, () => logOut(), { id: "logout" })));
}

function page() {
  const { cluster, route, failure, error, refused, needsLogin } = state;
  const problem = (what, { message }) => notice({ tone: "bad", what: `${what}: ${message}.` });
  return h("body", masthead(),
    h(`main${failure ? ".stale" : ""}`, { "data-id": cluster ? route.view : "" },
      h("div.alerts", { role: "alert" },
        failure && failureNotice(),
        refused && problem("The change failed", refused),
        error && !failure && problem("This view cannot be loaded", error)),
      needsLogin ? loginForm() : cluster && VIEWS.get(route.view).show(state.data)));
}

let isRenderDue = false;

function render() {
  if (isRenderDue) return;
  isRenderDue = true;
  requestAnimationFrame(() => {
    isRenderDue = false;
    patch(document.body, page());
    const title = state.cluster ? `${verdict().word} · ${state.cluster.own.name} · ` : "";
    document.title = `${title}Jangada`;
  });
}

function update(changes) {
  Object.assign(state, changes);
  render();
}

function go(view, parameters) {
  location.hash = href(view, parameters);
}

// Changes the address without a new entry in the browser's history.
function adjust(parameters) {
  const { view, ...others } = state.route;
  history.replaceState(null, "", href(view, { ...others, ...parameters }));
  navigate();
}

function navigate() {
  const route = routeOf(location.hash);
  const data = route.view === state.route?.view ? state.data : {};
  const field = document.querySelector("input[type=search]");
  if (field && field !== document.activeElement) field.value = route.find ?? "";
  update({ route, data, error: null, refused: null });
  reload();
}

// Runs a change that the user has asked for. Its error stays until the user goes on.
async function act(action) {
  try {
    await action();
    update({ refused: null });
    reload();
  } catch (refused) {
    update({ refused });
  }
}

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const isRunning = () => !state.isPaused && !document.hidden;

let viewLoop;

// Loads the current view now, and then regularly.
async function reload() {
  viewLoop?.abort();
  viewLoop = new AbortController();
  const { signal } = viewLoop;
  const { load, isStream } = VIEWS.get(state.route.view);
  state.data.stamp = null;
  while (load && state.cluster && !signal.aborted) {
    const began = Date.now();
    const error = await load(state.data, signal).then(() => null, (error) => error);
    if (signal.aborted) return;
    update({ error });
    const pauseMs = isStream || error ? 0 : VIEW_PAUSE_FACTOR * (Date.now() - began);
    await sleep(Math.min(VIEW_PAUSE_MS_MAX, Math.max(VIEW_INTERVAL_MS, pauseMs)));
    if (!isRunning()) return;
  }
}

async function loadCluster() {
  const token = sessionStorage.getItem("token");
  const response = await summary("cluster", AbortSignal.timeout(CLUSTER_TIMEOUT_MS));
  if (state.isPaused || token !== sessionStorage.getItem("token")) return;
  if (response.needs_login) {
    if (!state.needsLogin) logOut();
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
  if (!before || before.user !== response.user) reload();
  if (state.samplesAt + SAMPLES_INTERVAL_MS < Date.now()) {
    state.samplesAt = Date.now();
    // After a failure, the charts keep their samples until the next attempt.
    summary("history").then((samples) => update({ samples }), () => {});
  }
}

addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", () => (isRunning() ? reload() : viewLoop.abort()));
navigate();
for (;;) {
  if (isRunning()) await loadCluster().catch((failure) => update({ failure }));
  await sleep(CLUSTER_INTERVAL_MS);
}
