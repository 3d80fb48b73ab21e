// The address of the page, and how it changes.

import { reload, state, update } from "./state.js";
import { bytesOf, hex, textOf } from "./text.js";

// A key is a byte string, and any other parameter is text. In the address both are UTF-8.
/** @param {string} view @param {Record<string, any>} [parameters] */
export function href(view, parameters = {}) {
  /** @param {string} byte */
  const percent = (byte) => `%${hex(byte.charCodeAt(0), 2)}`;
  const pairs = Object.entries(parameters).filter(([, value]) => value).map(([name, value]) =>
    `${name}=${(name === "key" ? value : bytesOf(value)).replace(/[^\w./:-]/g, percent)}`);
  return `#${view}${pairs.length ? "?" : ""}${pairs.join("&")}`;
}

/** @param {string} fragment */
function routeOf(fragment) {
  const [name, ...pairs] = fragment.slice(1).split(/[?&]/);
  /** @param {string} _ @param {string} code */
  const byte = (_, code) => String.fromCharCode(parseInt(code, 16));
  /** @type {Route} */
  const route = { view: name || "cluster" };
  for (const pair of pairs) {
    const [, name, value] = pair.match(/^(key|find|rev|base|depth|format|edit)=(.+)/) ?? [];
    const bytes = value?.replace(/%([\da-f]{2})/gi, byte);
    if (name) Object.assign(route, { [name]: name === "key" ? bytes : textOf(bytes) });
  }
  return route;
}

/** @param {string} view @param {Attributes} parameters */
export function go(view, parameters) {
  location.hash = href(view, parameters);
}

// As `go`, but Back does not return to the present address.
/** @param {string} view @param {Attributes} parameters */
export function leaveFor(view, parameters) {
  location.replace(href(view, parameters));
}

// Changes the address without a new entry in the browser's history.
/** @param {Attributes} parameters */
export function adjust(parameters) {
  const { view, ...others } = state.route;
  history.replaceState(null, "", href(view, { ...others, ...parameters }));
  navigate();
}

export function navigate() {
  const route = routeOf(location.hash);
  const data = route.view === state.route?.view ? state.data : {};
  /** @type {HTMLInputElement | null} */
  const field = document.querySelector("input[type=search]");
  if (field && field !== document.activeElement) field.value = route.find ?? "";
  update({ route, data, error: null, refused: null, draft: route.edit ? state.draft : null });
  reload();
}
