// Signing in with a token, and signing out.

import { hasToken, setToken } from "./api.js";
import { byId, input, onSubmit, setText, show } from "./dom.js";
import { describe } from "./format.js";
import { hasUnsavedKeys } from "./init.js";
import { cluster, isClustered, isDenied, isSecondary, refresh } from "./state.js";

export function render() {
  show("sign-in", isClustered() && (!hasToken() || isDenied()) && !hasUnsavedKeys());
  const denial = `${describe(cluster.reading.error)} Sign in with a valid token that can read ` +
    "sys/storage/raft/autopilot/state.";
  setText(byId("denied"), isDenied() ? denial : "");
  show("sign-out", hasToken());
  setText(byId("token-label"), isSecondary() ? "DR operation token" : "Token");
}

/** @param {string} token */
function useToken(token) {
  setToken(token);
  cluster.reading = {};
  return refresh();
}

onSubmit("sign-in-form", async () => {
  const token = input("token").value.trim();
  input("token").value = "";
  // `fetch` would reject such a header, which would look like an unreachable node.
  if (!/^[ -~]+$/.test(token)) throw new Error("a token consists of printable ASCII characters");
  await useToken(token);
});

byId("sign-out").addEventListener("click", () => useToken(""));
