// The state of the page, from which all of it is drawn.

/// <reference path="types.d.ts" />

/** @type {State} */
export const state = {
  cluster: /** @type {any} */ (null), // the last response of ui/data/cluster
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
  route: { view: "" },
  data: {}, // of the current view
  error: null, // of the current view
  refused: null, // the error of the user's last change
  isSaving: false, // whether a change is on its way
  draft: null, // what the user has typed into the editor
  lastUser: null, // whose login has ended
};

// What the page does when the state has changed. `page.js` sets both.
export const hooks = { draw() {}, reload() {} };

let isRenderDue = false;

export function render() {
  if (isRenderDue) return;
  isRenderDue = true;
  requestAnimationFrame(() => {
    isRenderDue = false;
    hooks.draw();
  });
}

/** @param {{ [Field in keyof State]?: State[Field] | null }} changes */
export function update(changes) {
  Object.assign(state, changes);
  render();
}

// Loads the current view again.
export const reload = () => hooks.reload();

export const isRunning = () => !state.isPaused && !document.hidden;
