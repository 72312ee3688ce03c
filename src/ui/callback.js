// Runs in the OIDC popup. Passes the provider's response to the page that opened it.

const query = location.search;
history.replaceState(null, "", location.pathname);
window.opener?.postMessage(query, location.origin);

export {};
