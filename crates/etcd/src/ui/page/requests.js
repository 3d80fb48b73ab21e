// Requests to the member, and their errors.

import { endLogin, token } from "./session.js";
import { reload, state, update } from "./state.js";
import { bytesOf, isJson } from "./text.js";

export class Refusal extends Error {
  // Whether a change may have been made all the same.
  isInDoubt = false;
}

// gRPC's codes Cancelled, Unknown, DeadlineExceeded and Unavailable.
const CODES_IN_DOUBT = [1, 2, 4, 14];

const LOGIN_ERRORS = /invalid auth token|user name is empty|user name not found|auth store is old/;

/**
 * @param {string} path
 * @param {string | null} body
 * @param {AbortSignal} [signal]
 * @param {Record<string, string>} [headers]
 */
export async function send(path, body, signal, headers = {}) {
  const sent = token();
  const response = await fetch(`ui/${path}`, {
    method: body ? "POST" : "GET",
    headers: { "Jangada-Page": "1", ...(sent && { Authorization: sent }), ...headers },
    body,
    signal,
  });
  if (response.ok) return response;
  const text = await response.text();
  const error = isJson(text) ? JSON.parse(text) : { message: text };
  const { message, code } = error.message === undefined ? error.error : error;
  const refused = sent === token() ? refusal(message) : new Refusal(message);
  // A response without a code comes from a proxy.
  const isOpen = code === undefined ? 500 <= response.status : CODES_IN_DOUBT.includes(code);
  refused.isInDoubt = isOpen && !/no leader/.test(message);
  throw refused;
}

/** @param {string} message */
export function refusal(message) {
  const hadLogin = token() && state.cluster;
  if (LOGIN_ERRORS.test(message)) endLogin(hadLogin ? "Your login has ended." : null);
  return new Refusal(message.replace("etcdserver: ", ""));
}

// Runs a change that the user has asked for, one at a time. Its error stays until the user goes on.
/** @param {() => Promise<unknown>} action */
export async function act(action) {
  if (state.isSaving) return;
  update({ isSaving: true, refused: null });
  const refused = await action().then(() => null, (error) => error);
  update({ isSaving: false, refused });
  reload();
}

/** @param {string} name @param {AbortSignal} [signal] @returns {Promise<Json>} */
export const summary = async (name, signal) => (await send(`data/${name}`, null, signal)).json();

// Fails at once while there is no leader, instead of waiting for one.
/**
 * @param {string} method
 * @param {Json} request
 * @param {AbortSignal} [signal]
 * @returns {Promise<Json>}
 */
export async function call(method, request, signal) {
  /** @type {Record<string, string>} */
  const headers = request.serializable ? {} : { "Grpc-Metadata-Hasleader": "true" };
  return (await send(`v3/${method}`, JSON.stringify(request), signal, headers)).json();
}

// Loads a view from the summary `name`, for the text of its search field.
/** @param {string} name @returns {NonNullable<View["load"]>} */
export const filtered = (name) => async (data, signal) => {
  Object.assign(data, await summary(`${name}?${btoa(bytesOf(state.route.find ?? ""))}`, signal));
};
