// The view Users.

import { h } from "./elements.js";
import { NO_END, endOf, permissionsOf } from "./ranges.js";
import { call } from "./requests.js";
import { state } from "./state.js";
import { bytesOf, oneLine } from "./text.js";
import { badge, empty, heading, loading, notice, searchField, table } from "./widgets.js";

// Each takes a request.
const USERS_MAX = 200;

/** @param {UsersData} data @param {AbortSignal} signal */
export async function loadUsers(data, signal) {
  const { user, auth_revision } = state.cluster;
  const { find = "" } = state.route;
  if (data.stamp === auth_revision) return;
  /** @param {string} name @returns {Promise<string[]>} */
  const rolesOf = async (name) => (await call("auth/user/get", { name }, signal)).roles ?? [];
  const own = user ? await rolesOf(user) : [];
  const seesAll = !user || own.includes("root");
  /** @type {{ users?: string[], roles?: string[] }} */
  const lists = seesAll
    ? { ...await call("auth/user/list", {}, signal), ...await call("auth/role/list", {}, signal) }
    : { users: [user], roles: own };
  const [users, roles] = [lists.users ?? [], lists.roles ?? []]
    .map((names) => names.filter((name) => name.includes(find)));
  /** @param {string[]} names @param {(name: string) => unknown} load */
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

/** @param {Permission} permission */
function permission({ type, from, end }) {
  const verb = { READ: "read", WRITE: "write", READWRITE: "read and write" }[type] ?? type;
  /** @param {string} key */
  const code = (key) => h("code", oneLine(key));
  /** @type {Child} */
  let keys = ["keys from ", code(from), end !== NO_END && [" until before ", code(end)]];
  if (from <= "\0" && end === NO_END) keys = "all keys";
  else if (end === `${from}\0`) keys = ["the key ", code(from)];
  else if (end === endOf(from)) keys = ["keys with the prefix ", code(from)];
  return h("li", badge(type === "READ" ? "info" : "warn", verb), " ", keys);
}

/** @param {UsersData} data */
export function usersView({ users, roles, seesAll, more }) {
  /** @param {string} text */
  const name = (text) => oneLine(bytesOf(text));
  /** @param {[string, string[]]} item */
  const userRow = ([id, roles]) =>
    ({ id, cells: [h("strong", name(id)), roles.map(name).join(", ") || "none"] });
  /** @param {[string, Permission[] | null]} item */
  const roleRow = ([id, granted]) => ({ id, cells: [h("strong", name(id)),
    !granted ? "everything" : granted.length ? h("ul", granted.map(permission)) : "nothing"] });
  /** @param {string[]} headings @param {TableRow[]} rows @param {string} none */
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
