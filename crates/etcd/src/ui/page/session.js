// The end of a login, in this tab and in the others.

import { reload, state, update } from "./state.js";

// A tab that was opened from another has a copy of its token.
const tabs = new BroadcastChannel("jangada-logout");
tabs.onmessage = () => token() && leave();

export const token = () => sessionStorage.getItem("token");

// Forgets everything that the user was allowed to see. The address and a draft stay, in case the
// same user logs in again.
/** @param {string | null} [loginError] */
export function endLogin(loginError = null) {
  sessionStorage.removeItem("token");
  const lastUser = state.cluster?.user ?? state.lastUser;
  update({ needsLogin: true, loginError, lastUser, cluster: null, readable: null, data: {},
    error: null, refused: null, folders: new Map(), samples: [], recent: [], samplesAt: 0,
    isPaused: false });
  reload();
}

// Forgets the address and the draft, which name keys of the last user.
export function forgetPlace() {
  history.replaceState(null, "", `#${state.route.view}`);
  update({ route: { view: state.route.view }, draft: null, lastUser: null });
}

function leave() {
  endLogin();
  forgetPlace();
}

// Logs out all tabs of this member's page.
export function logOut() {
  tabs.postMessage(null);
  leave();
}
