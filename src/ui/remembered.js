// The token across a reload. It is kept in the tab's session storage, and nowhere else.

/* eslint-disable no-restricted-globals -- This is the only file that may store anything. */

const KEY = "holdfast-token";

/** @typedef {{token: string, isOwned: boolean}} Remembered */

/** @returns {Remembered} */
export function recall() {
  try {
    const { token, isOwned } = JSON.parse(sessionStorage.getItem(KEY) ?? "{}");
    if (typeof token === "string") return { token, isOwned: isOwned === true };
  } catch {
    // A browser that blocks site data throws on any access.
  }
  return { token: "", isOwned: false };
}

/** @param {Remembered} session The empty token removes it. */
export function remember(session) {
  try {
    if (session.token) sessionStorage.setItem(KEY, JSON.stringify(session));
    else sessionStorage.removeItem(KEY);
  } catch {
    // Without storage, the token lasts until the next reload.
  }
}
