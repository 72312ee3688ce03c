// Runs in the OIDC popup. Passes the provider's response to the page that opened it.

const query = location.search;
history.replaceState(null, "", location.pathname);
if (window.opener) {
  window.opener.postMessage(query, location.origin);
} else {
  // A provider's Cross-Origin-Opener-Policy has cut the link between the two windows.
  new BroadcastChannel("oidc").postMessage(query);
  close();
}

export {};
