// The view Services: the catalog of Consul's API.

import { h } from "./elements.js";
import { state } from "./state.js";
import { bytesOf, number, oneLine } from "./text.js";
import { badge, empty, heading, loading, searchField, table, withCode } from "./widgets.js";

// From the best to the worst.
const HEALTH = new Map([["passing", "good"], ["warning", "warn"], ["critical", "bad"]]);

// A badge for each status, with the number of its instances.
/** @param {number[]} totals */
const healthTally = (totals) => [...HEALTH].map(([status, tone], rank) =>
  totals[rank] && [badge(tone, `${number(totals[rank])} ${status}`), " "]);

/** @param {Service} service */
function serviceCard({ name, totals, instances }) {
  /** @param {string} text */
  const shown = (text) => oneLine(bytesOf(text));
  /** @param {Check} check */
  const check = ({ status, name, output }) => h("li", badge(HEALTH.get(status) ?? "plain", status),
    " ", shown(name), output && h("span.muted", ` · ${shown(output)}`));
  /** @param {Instance} instance */
  const row = ({ id, node, address, port, tags, checks }) => ({
    id: JSON.stringify([node, id]),
    cells: [h("strong", shown(id)), shown(node),
      h("span.mono", shown(address), port && ` port ${port}`),
      shown(tags),
      h("ul", checks.map(check), !checks.length && h("li.muted", "none"))],
  });
  const hidden = totals[0] + totals[1] + totals[2] - instances.length;
  return h("section.card.service", { "data-id": name },
    h("div.title", h("h2.mono", shown(name)), h("span", healthTally(totals))),
    table(["Instance", "Node", "Address", "Tags", "Checks"], instances.map(row)),
    hidden && h("p.muted", `and ${number(hidden)} more`));
}

function noServices() {
  if (state.route.find) return "No service has a name that begins like that.";
  if (state.cluster.user) return "There is no service that your roles may read.";
  return "No service was found. Members take them with `--listen-consul-urls`.";
}

/** @param {ServicesData} data */
export function servicesView({ services, count: total, totals }) {
  const hidden = services && total - services.length;
  return [
    heading("Services", searchField("Name begins with")),
    h("p.muted", "Registered through Consul's API. What is failing comes first."),
    services && h("p", healthTally(totals)),
    !services ? loading() : services.length ? services.map(serviceCard)
      : h("section.card", empty(withCode(noServices()))),
    hidden && h("p.muted", `and ${number(hidden)} more services; search by name`),
  ];
}
