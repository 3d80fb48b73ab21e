// The view Leases.

import { h } from "./elements.js";
import { act, call } from "./requests.js";
import { state } from "./state.js";
import { count, duration, number } from "./text.js";
import { button, empty, heading, loading, searchField, summaryKeyLink, table } from "./widgets.js";

/** @param {number | null} seconds */
export const timeLeft = (seconds) => (seconds === null ? "unknown" : duration(seconds * 1000));

/** @param {LeasesData} data */
export function leasesView({ leases, count: total }) {
  /** @param {Lease} lease */
  const revoke = ({ id, key_count }) =>
    confirm(`Revoke lease ${id}, and delete its ${count(key_count, "key")}?`) && act(() => {
      const signed = id.startsWith("-") ? -BigInt(`0x${id.slice(1)}`) : BigInt(`0x${id}`);
      return call("lease/revoke", { ID: String(signed) });
    });
  const { may_write } = state.cluster;
  /** @param {Lease} lease */
  const row = (lease) => {
    const { id, ttl_s, remaining_s, keys, key_count } = lease;
    const meter = { max: ttl_s, value: remaining_s ?? 0, "aria-hidden": true };
    const cells = [
      h("span.mono", id),
      [h("progress", meter), ` ${timeLeft(remaining_s)} of ${duration(ttl_s * 1000)}`],
      h("ul", keys.map((key) => h("li", summaryKeyLink(atob(key)))),
        !key_count && h("li.muted", "none"),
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
