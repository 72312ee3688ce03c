// Signing in with a token, and signing out.

import { hasToken, setToken } from "./api.js";
import { byId, input, onSubmit, setText, show } from "./dom.js";
import { hasUnsavedKeys } from "./init.js";
import { isRejected, isSecondary, isUnsealed, reset } from "./state.js";

export function render() {
  show("sign-in", isUnsealed() && (!hasToken() || isRejected()) && !hasUnsavedKeys());
  setText(byId("denied"), isRejected() ? "Permission denied. The token is invalid or has expired." : "");
  show("sign-out", hasToken());
  setText(byId("token-label"), isSecondary() ? "DR operation token" : "Token");
}

/** @param {string} token */
function useToken(token) {
  setToken(token);
  return reset();
}

onSubmit("sign-in-form", async () => {
  const token = input("token").value.trim();
  input("token").value = "";
  // `fetch` would reject such a header, which would look like an unreachable node.
  if (!/^[ -~]+$/.test(token)) throw new Error("a token consists of printable ASCII characters");
  await useToken(token);
});

byId("sign-out").addEventListener("click", () => useToken(""));
