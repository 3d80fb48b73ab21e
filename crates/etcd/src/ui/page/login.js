// The form for a login.

import { h } from "./elements.js";
import { call } from "./requests.js";
import { forgetPlace } from "./session.js";
import { state, update } from "./state.js";
import { notice } from "./widgets.js";

export function loginForm() {
  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    const request = Object.fromEntries(new FormData(event.target));
    try {
      sessionStorage.setItem("token", (await call("auth/authenticate", request)).token);
      if (state.lastUser && state.lastUser !== request.name) forgetPlace();
      state.loginError = null;
    } catch (error) {
      const { message } = /** @type {Error} */ (error);
      const reason = /no leader/.test(message) ? "the cluster has no leader" : message;
      update({ loginError: `The login failed: ${reason}.` });
    }
  };
  const { loginError } = state;
  /** @param {string} label @param {Attributes} attributes */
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
