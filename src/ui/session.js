// Signing in and out.

import { encodePath, hasToken, send, setToken, write } from "./api.js";
import { byId, input, notify, onSubmit, setText, show, showFields } from "./dom.js";
import { reason } from "./format.js";
import { hasUnsavedKeys } from "./init.js";
import { preselect } from "./listed.js";
import * as oidc from "./oidc.js";
import { recall, remember } from "./remembered.js";
import { isRejected, isSecondary, isUnsealed, reset } from "./state.js";

const method = input("method");

/** Whether the web UI's own login created the token. A pasted token may be in use elsewhere. */
let ownsToken = false;

export function isTokenOwned() {
  return ownsToken;
}

/** Starts polling, with the token that the tab had before a reload. */
export function resume() {
  const { token, isOwned } = recall();
  useToken(token, isOwned);
}

export function render() {
  if (isRejected()) remember({ token: "", isOwned: false });
  preselect();
  show("sign-in", isUnsealed() && (!hasToken() || isRejected()) && !hasUnsavedKeys());
  setText(byId("denied"), isRejected() ? "Permission denied. The token is invalid or has expired." : "");
  show("sign-out", hasToken());
  if (!show("method-choice", !isSecondary())) method.value = "token";
  for (const name of ["token", "userpass", "oidc"]) showFields(`by-${name}`, method.value === name);
  setText(byId("token-label"), isSecondary() ? "DR operation token" : "Token");
}

method.addEventListener("change", () => {
  oidc.cancel();
  ["token", "password"].forEach(take);
  render();
});

onSubmit("sign-in-form", async () => {
  const isLogin = method.value !== "token";
  useToken("", false);
  await useToken(isLogin ? await logIn() : pastedToken(), isLogin);
});

byId("sign-out").addEventListener("click", () => {
  // The next user should not see the secret's path. After a reload or an expiry, the URL stays.
  history.replaceState(null, "", location.pathname);
  signOut();
});
// A page cannot tell a reload from a closing tab, so it revokes nothing. It does drop the token and
// what that has read: the browser may keep the page for its back button, past a sign-out.
addEventListener("pagehide", () => {
  release();
  setToken("");
  reset();
});
addEventListener("pageshow", (event) => event.persisted && resume());

function pastedToken() {
  const token = take("token").trim();
  // `fetch` would reject such a header, which would look like an unreachable node.
  if (!/^[ -~]+$/.test(token)) throw new Error("a token consists of printable ASCII characters");
  return token;
}

/** @returns {Promise<string>} */
async function logIn() {
  const mount = encodePath(input(`${method.value}-mount`).value.trim().replace(/^\/+|\/+$/g, ""));
  const resume = () => /** @type {HTMLFormElement} */ (byId("sign-in-form")).requestSubmit();
  const { auth } = method.value === "oidc"
    ? await oidc.logIn(mount, input("oidc-role").value.trim(), resume)
    : await write(`auth/${mount}/login/${encodePath(input("username").value.trim())}`, {
      password: take("password"),
    });
  if (!auth?.client_token) throw new Error("the login returned no token");
  return auth.client_token;
}

function release() {
  // The last chance for a request with the token.
  dispatchEvent(new Event("signout"));
  show("notice", false);
  setText(byId("notice-text"), "");
}

function signOut() {
  release();
  if (ownsToken && !isRejected()) {
    send("auth/token/revoke-self", { method: "POST", keepalive: true }).catch((error) => {
      notify(`Signed out, but the token may stay valid until it expires: ${reason(error)}.`, "warn");
    });
  }
  useToken("", false);
}

/** @param {string} token @param {boolean} isOwned */
function useToken(token, isOwned) {
  if (token) oidc.cancel();
  setToken(token);
  ownsToken = isOwned;
  remember({ token, isOwned });
  return reset();
}

/** Empties a field and returns what it held. */
function take(/** @type {string} */ id) {
  const { value } = input(id);
  input(id).value = "";
  return value;
}
