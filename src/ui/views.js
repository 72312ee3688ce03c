// The navigation bar. The URL's fragment names the view, and the token decides which are offered.

import { byId, show } from "./dom.js";
import { isSignedIn, may, refresh } from "./state.js";
import { offersDownload, offersRestore, offersSchedules, offersUsage } from "./state.js";

/** @typedef {keyof typeof OFFERED} View */

const OFFERED = {
  cluster: () => true,
  activity: () => may("read", "sys/metrics") || offersUsage(),
  backups: () => offersSchedules() || offersDownload() || offersRestore(),
};

/** Without a token there is no navigation, and every panel that needs none is in view. */
export function isInView(/** @type {View} */ view) {
  return !isSignedIn() || view === current();
}

export function render() {
  show("views", isSignedIn());
  for (const link of byId("views").querySelectorAll("a")) {
    const view = /** @type {View} */ (link.hash.slice(2));
    link.hidden = !OFFERED[view]();
    link.ariaCurrent = view === current() ? "page" : null;
  }
}

function current() {
  const named = Object.entries(OFFERED).find(([view]) => location.hash === `#/${view}`);
  return named?.[1]() ? named[0] : "cluster";
}

addEventListener("hashchange", refresh);
