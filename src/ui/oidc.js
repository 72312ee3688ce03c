// The OIDC login. A popup visits the provider, and callback.js posts the result back.

import { read, write } from "./api.js";
import { sleep } from "./poll.js";

const CLOSED = "the sign-in window was closed or has isolated itself; if it is still open, continue there";

/** @type {Window | null} */
let popup = null;
/** Ends the wait for the provider's response. */
let waiting = new AbortController();
/**
 * A login whose response came after the page had lost sight of its popup.
 * @type {(() => Promise<any>) | null}
 */
let late = null;

/**
 * Resolves to the login's response. Call it during a click, or the browser blocks the popup.
 * @param {string} mount Encoded for a URL.
 * @param {string} role Empty for the mount's default role.
 * @param {() => void} resume Must call this function again, which then finishes the login.
 */
export async function logIn(mount, role, resume) {
  const finishing = late;
  cancel();
  if (finishing) return finishing();
  const source = (popup = open("", "_blank", "popup,width=520,height=680"));
  if (!source) throw new Error("the browser blocked the sign-in window; allow popups for this site");
  const { signal } = waiting;
  try {
    const nonce = crypto.getRandomValues(new Uint32Array(4)).join("-");
    const url = await authorizationUrl(mount, role, nonce);
    const state = url.searchParams.get("state") ?? "";
    const finish = (/** @type {URLSearchParams} */ answer) => {
      const error = answer.get("error_description") ?? answer.get("error");
      if (error) throw new Error(`the provider refused the login: ${error}`);
      const query = new URLSearchParams({ state, code: answer.get("code") ?? "", client_nonce: nonce });
      return read(`auth/${mount}/oidc/callback?${query}`);
    };
    if (source.closed) throw new Error(CLOSED);
    source.location.replace(url);
    const answered = callback(source, state, signal);
    const outcome = await Promise.race([answered, closing(source)]);
    if (outcome) return await finish(outcome);
    answered.then((answer) => {
      late = () => finish(answer);
      resume();
    });
    throw new Error(CLOSED);
  } finally {
    source.close();
  }
}

/** Ends a login that is waiting for the provider. */
export function cancel() {
  popup?.close();
  waiting.abort();
  [waiting, late] = [new AbortController(), null];
}

/** @param {string} mount @param {string} role @param {string} nonce */
async function authorizationUrl(mount, role, nonce) {
  const redirect = `${location.origin}/ui/vault/auth/${mount}/oidc/callback`;
  const request = { role, redirect_uri: redirect, client_nonce: nonce };
  const { auth_url: text } = await write(`auth/${mount}/oidc/auth_url`, request);
  if (!/^https?:/.test(text)) throw new Error(`add ${redirect} to the role's allowed_redirect_uris`);
  const url = new URL(text);
  if (url.searchParams.get("response_mode") === "form_post") {
    throw new Error("the web UI needs oidc_response_mode=query, but the mount uses form_post");
  }
  return url;
}

/**
 * Waits for the query with which the provider redirected the popup.
 * @param {Window} source
 * @param {string} state
 * @param {AbortSignal} signal
 * @returns {Promise<URLSearchParams>}
 */
function callback(source, state, signal) {
  const channel = new BroadcastChannel("oidc");
  signal.addEventListener("abort", () => channel.close());
  return new Promise((resolve, reject) => {
    // Every page of this origin hears the channel.
    channel.addEventListener("message", (event) => {
      const answer = new URLSearchParams(event.data);
      if (answer.get("state") === state) resolve(answer);
    });
    addEventListener("message", (event) => {
      if (event.origin !== location.origin || event.source !== source) return;
      const answer = new URLSearchParams(event.data);
      if (answer.get("state") === state) resolve(answer);
      else reject(new Error("the provider's response belongs to another login"));
    }, { signal });
  });
}

/**
 * Waits until the popup seems closed. It also does once it shows a page with a
 * Cross-Origin-Opener-Policy, and the opener cannot tell the two cases apart.
 * @param {Window} source
 * @returns {Promise<void>}
 */
async function closing(source) {
  while (!source.closed) await sleep(100);
}
