// The view Clients.

import { h } from "./elements.js";
import { otherPages } from "./problems.js";
import { summary } from "./requests.js";
import { state } from "./state.js";
import { bytesOf, duration, latency, number, oneLine, rate, size } from "./text.js";
import { badge, empty, heading, loading, table } from "./widgets.js";

const CLIENTS_SHOWN_MAX = 100;

/** @type {Record<string, string>} */
const LIMITS = {
  stream_bytes: "memory for calls and watchers",
  request_bytes: "memory for requests",
  response_bytes: "memory for responses",
  write_bytes: "memory for writes",
  disk_reads: "reads from the disk",
  rate: "requests a second",
};

// A rate is the difference between two responses.
/** @param {ClientsData} data @param {AbortSignal} signal */
export async function loadClients(data, signal) {
  const response = await summary("clients", signal);
  response.clients.splice(CLIENTS_SHOWN_MAX);
  const seconds = (response.now_ms - data.now_ms) / 1000;
  for (const client of response.clients) {
    const before = data.clients?.find((other) => other.client === client.client);
    const added = Math.max(0, client.requests - (before?.requests ?? 0));
    if (before && 0 < seconds) client.rate = added / seconds;
  }
  Object.assign(data, response);
}

/** @param {ClientsData} data */
export function clientsView({ clients, count: total, limited, slow, slow_ms }) {
  const title = [heading(`Clients of ${state.cluster.own.name}`),
    h("p.muted", "Each member knows its own clients.", otherPages(state.cluster, "#clients"),
      state.cluster.user && " Only the role root sees them.")];
  if (!clients) return [title, loading()];
  /** @param {string} text */
  const name = (text) => oneLine(bytesOf(text));
  /** @param {number} ms */
  const ago = (ms) => `${duration(ms)} ago`;
  /**
   * @param {string} id
   * @param {string} text
   * @param {string[]} headings
   * @param {TableRow[]} rows
   * @param {string} none
   */
  const section = (id, text, headings, rows, none) =>
    h(`section.card.${id}`, h("h2", text), rows.length ? table(headings, rows) : empty(none));
  /** @param {ClientLoad} client */
  const connected = (client) => ({ id: client.client, cells: [
    h("strong", name(client.client)), h("span.mono", client.addresses.join(" ")),
    number(client.connections), number(client.requests),
    client.rate === undefined ? "–" : rate(client.rate), size(client.memory_bytes),
  ] });
  /** @param {Incident} incident */
  const incident = ({ client, limit, action, count, age_ms }) => ({
    id: [client, limit, action].join(),
    cells: [h("strong", name(client)), badge(action === "waited" ? "warn" : "bad", action),
      LIMITS[limit] ?? limit, number(count), ago(age_ms)],
  });
  /** @param {SlowCall} call @param {number} id */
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
