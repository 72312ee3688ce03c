// The navigation bar. The URL's fragment names the view, and the token decides which are offered.

import { byId, show } from "./dom.js";
import { mounts } from "./kv.js";
import { access, isSecondary, isSignedIn, may, offersMembers, refresh } from "./state.js";
import { offersDownload, offersRestore, offersSchedules, offersUsage } from "./state.js";

/** @typedef {keyof typeof OFFERED} View */

const OFFERED = {
  cluster: () => true,
  secrets: () => mounts().length > 0,
  activity: () => may("read", "sys/metrics") || offersUsage(),
  backups: () => offersSchedules() || offersDownload() || offersRestore(),
  engines: () => !isSecondary() && may("read", "sys/mounts"),
  auth: () => !isSecondary() && (may("read", "sys/auth") || reachesLogins()),
  policies: () => !isSecondary() && may("list", "sys/policies/acl/"),
};

/** A URL opens these even if they are not offered: a token may read one policy without listing any. */
const MANAGING = /** @type {View[]} */ (["engines", "auth", "policies"]);

/** Without a token there is no navigation, and every panel that needs none is in view. */
export function isInView(/** @type {View} */ view) {
  return !isSignedIn() || view === current();
}

export function render() {
  show("views", isSignedIn());
  show("tiles", !isSignedIn() || !["secrets", ...MANAGING].includes(current()));
  for (const link of byId("views").querySelectorAll("a")) {
    const view = /** @type {View} */ (link.hash.slice(2));
    link.hidden = !OFFERED[view]() && view !== current();
    link.ariaCurrent = view === current() ? "page" : null;
  }
}

/** Says what a valid token cannot do, if that is everything or the view that the URL names. */
export function obstacle() {
  if (!isSignedIn() || isSecondary() || !access.reading.value) return "";
  if (MANAGING.includes(current())) return "";
  // With unknown capabilities, these views are offered to any token.
  const hasPanels = OFFERED.activity() || OFFERED.backups() || may("read", "sys/storage/raft/events") ||
    MANAGING.some((it) => OFFERED[it]());
  if (!OFFERED.secrets() && !offersMembers() && !(hasPanels && access.reading.value.capabilities)) {
    return "This token has no access to KV secrets or cluster members";
  }
  const view = named();
  if (!view || OFFERED[view]()) return "";
  return `This token has no access to ${view === "secrets" ? "any KV mount" : `the ${view} view`}`;
}

function named() {
  const name = location.hash.split(/[/?]/)[1];
  return Object.hasOwn(OFFERED, name) ? /** @type {View} */ (name) : undefined;
}

function current() {
  const view = named();
  if (view && (OFFERED[view]() || (MANAGING.includes(view) && !isSecondary()))) return view;
  return OFFERED.secrets() && !offersMembers() ? "secrets" : "cluster";
}

/** Whether the token has any capability on a mount whose users or roles the web UI manages. */
function reachesLogins() {
  const methods = Object.values(access.reading.value?.auth ?? {});
  return methods.some(({ type }) => type === "userpass" || type === "approle");
}

addEventListener("hashchange", refresh);
