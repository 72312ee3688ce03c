// The navigation bar. The URL's fragment names the view, and the token decides which are offered.

import { byId, show } from "./dom.js";
import { mounts } from "./kv.js";
import { isSignedIn, may, offersMembers, refresh } from "./state.js";
import { offersDownload, offersRestore, offersSchedules, offersUsage } from "./state.js";

/** @typedef {keyof typeof OFFERED} View */

const OFFERED = {
  cluster: () => true,
  secrets: () => mounts().length > 0,
  activity: () => may("read", "sys/metrics") || offersUsage(),
  backups: () => offersSchedules() || offersDownload() || offersRestore(),
};

/** Without a token there is no navigation, and every panel that needs none is in view. */
export function isInView(/** @type {View} */ view) {
  return !isSignedIn() || view === current();
}

export function render() {
  show("views", isSignedIn());
  show("tiles", !isSignedIn() || current() !== "secrets");
  for (const link of byId("views").querySelectorAll("a")) {
    const view = /** @type {View} */ (link.hash.slice(2));
    link.hidden = !OFFERED[view]();
    link.ariaCurrent = view === current() ? "page" : null;
  }
}

function current() {
  const named = Object.entries(OFFERED).find(([view]) => location.hash === `#/${view}`);
  if (named?.[1]()) return named[0];
  return OFFERED.secrets() && !offersMembers() ? "secrets" : "cluster";
}

addEventListener("hashchange", refresh);
