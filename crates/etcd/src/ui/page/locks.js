// The view Locks.

import { h } from "./elements.js";
import { timeLeft } from "./leases.js";
import { filtered } from "./requests.js";
import { bytesOf, number, oneLine, preview } from "./text.js";
import {
  badge, empty, heading, keyText, leaseLink, loading, searchField, summaryKeyLink, withCode,
} from "./widgets.js";

/** @param {LocksData} data @param {AbortSignal} signal */
export async function loadLocks(data, signal) {
  const consul = { locks: [], more: false };
  await Promise.all([filtered("locks")(data, signal), filtered("consul-locks")(consul, signal)]);
  data.consul = consul;
}

/** @param {ConsulLock} lock */
function consulLockCard({ key, session, name }) {
  const holder = [name && [h("strong", oneLine(bytesOf(name))), " · "], "session ",
    h("span.mono", oneLine(bytesOf(session)))];
  return h("section.card.lock", { "data-id": `consul ${key}` },
    h("div.title", h("h2.mono", keyText(bytesOf(key))), h("span.muted", "lock of Consul's API")),
    h("ol", h("li", badge("good", "holds"), h("div", h("p", holder)))));
}

/** @param {KeyLock} lock */
function lockCard({ name, count: total, queue }) {
  const isElection = queue.some(({ value, lease }) => value && lease);
  /** @param {Waiter} waiter @param {number} at */
  const waiter = ({ key, value, lease, other_key, remaining_s, create_revision }, at) => {
    const role = at ? badge("plain", "waits") : badge("good", isElection ? "leads" : "holds");
    const who = value ? h("strong", preview(atob(value)))
      : other_key && h("strong", "the client with the key ", summaryKeyLink(atob(other_key)));
    const session = lease
      ? ["lease ", leaseLink(lease)]
      : [summaryKeyLink(atob(key)), " has no lease and never expires"];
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

/** @param {LocksData} data */
export function locksView({ locks, more, consul }) {
  const cards = consul && [...locks.map(lockCard), ...consul.locks.map(consulLockCard)];
  return [
    heading("Locks and elections", searchField("Search names")),
    h("p.muted", "Clients that wait take their turns from top to bottom. ",
      cards && (more || consul.more) &&
        `These are the first ${cards.length}; a search finds the others.`),
    !cards ? loading() : cards.length ? h("div.locks", cards) : h("section.card",
      empty(withCode("No lock or election was found. Take one: `jangada lock reports`"))),
  ];
}
