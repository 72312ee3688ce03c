// The OIDC login. A popup visits the provider, and callback.js posts the result back.

import { read, write } from "./api.js";

/** @type {Window | null} */
let popup = null;

/**
 * Resolves to the login's response. Call it during a click, or the browser blocks the popup.
 * @param {string} mount Encoded for a URL.
 * @param {string} role Empty for the mount's default role.
 */
export async function logIn(mount, role) {
  popup = open("", "_blank", "popup,width=520,height=680");
  if (!popup) throw new Error("the browser blocked the sign-in window; allow popups for this page");
  try {
    const nonce = crypto.getRandomValues(new Uint32Array(4)).join("-");
    const url = await authorizationUrl(mount, role, nonce);
    const state = url.searchParams.get("state") ?? "";
    if (!popup.closed) popup.location.replace(url);
    const answer = await callback(popup, state);
    const error = answer.get("error_description") ?? answer.get("error");
    if (error) throw new Error(`the provider refused the login: ${error}`);
    const query = new URLSearchParams({ state, code: answer.get("code") ?? "", client_nonce: nonce });
    return await read(`auth/${mount}/oidc/callback?${query}`);
  } finally {
    cancel();
  }
}

/** Ends a login that is waiting for the provider. */
export function cancel() {
  popup?.close();
}

/** @param {string} mount @param {string} role @param {string} nonce */
async function authorizationUrl(mount, role, nonce) {
  const redirect = `${location.origin}/ui/vault/auth/${mount}/oidc/callback`;
  const request = { role, redirect_uri: redirect, client_nonce: nonce };
  const { auth_url: text } = await write(`auth/${mount}/oidc/auth_url`, request);
  if (!/^https?:/.test(text)) throw new Error(`add ${redirect} to the role's allowed_redirect_uris`);
  const url = new URL(text);
  if (url.searchParams.get("response_mode") === "form_post") {
    throw new Error("this page needs oidc_response_mode=query, but the mount uses form_post");
  }
  return url;
}

/**
 * Waits for the query with which the provider redirected the popup.
 * @param {Window} source
 * @param {string} state
 * @returns {Promise<URLSearchParams>}
 */
function callback(source, state) {
  const done = new AbortController();
  let watch = 0;
  return new Promise((resolve, reject) => {
    watch = setInterval(() => source.closed && reject(new Error("the sign-in window was closed")), 250);
    addEventListener("message", (event) => {
      if (event.origin !== location.origin || event.source !== source) return;
      const answer = new URLSearchParams(event.data);
      if (answer.get("state") === state) resolve(answer);
      else reject(new Error("the provider's response belongs to another login"));
    }, { signal: done.signal });
  }).finally(() => {
    clearInterval(watch);
    done.abort();
  });
}
