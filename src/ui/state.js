// What the web UI knows about the cluster, and the polling that keeps it current.

/** @import * as T from "./types.js" */
import { allows, except, hasToken, read, readCapabilities, readConfiguration, statusOf } from "./api.js";
import { withoutScheme } from "./format.js";
import { Poll, polls, updates } from "./poll.js";

/**
 * @typedef {{seal: T.SealStatus, health: T.Health, join: T.JoinStatus, leader?: T.Leader}} Node
 * @typedef {Record<string, T.Mount>} Mounts
 * @typedef {{mounts: Mounts, auth: Mounts, capabilities?: T.Capabilities}} Access
 * @typedef {{members: T.Member[], failureTolerance?: number}} Cluster
 */

/** The paths whose capabilities decide which panels the web UI shows. */
const PATHS = /** @type {const} */ ([
  "sys/auth",
  "sys/metrics",
  "sys/mounts",
  "sys/policies/acl/",
  "sys/storage/raft/autopilot/state",
  "sys/storage/raft/events",
  "sys/storage/raft/restore/status",
  "sys/storage/raft/snapshot",
  "sys/storage/raft/snapshot-at",
  "sys/storage/raft/snapshot-auto/config/",
  "sys/storage/raft/snapshot-force",
  "sys/storage/raft/snapshot-load",
  "sys/storage/raft/usage",
]);

// The polls are separate because the server holds cluster requests during an election, while
// the node's own status returns at once.
export const node = new Poll(loadNode, () => 1000);
export const access = new Poll(loadAccess, () => 10_000);
export const cluster = new Poll(loadCluster, () => 2000);
export const replication = new Poll(loadReplication, () => 2000);
/** @type {Poll<T.RestoreStatus>} */
export const restore = new Poll(loadRestore, () => (isRestoring() ? 500 : 10_000));

/** Polls everything now. Resolves when the node's own status has arrived. */
export function refresh() {
  refreshCluster();
  return node.refresh();
}

/** Drops everything that the previous token has read, and polls again. */
export function reset() {
  for (const poll of polls) if (poll !== node && poll !== replication) poll.reading = {};
  const arrival = refresh();
  updates.dispatchEvent(new Event("change"));
  return arrival;
}

export function isUnsealed() {
  return node.reading.value?.seal.sealed === false;
}

export function isSecondary() {
  const mode = node.reading.value?.health.replication_dr_mode;
  return mode === "secondary" || mode === "bootstrapping";
}

/** False for a single server on storage other than Raft. */
export function isClustered() {
  return isUnsealed() && node.reading.value?.leader?.ha_enabled !== false;
}

export function hasLeader() {
  const { health, leader } = node.reading.value ?? {};
  // A redacted address is empty, not absent.
  return isUnsealed() && (!health?.standby || leader?.leader_cluster_address !== undefined);
}

/** Whether the node can still be initialized, or bootstrapped from a snapshot. */
export function isEmpty() {
  const { seal, join } = node.reading.value ?? {};
  // A single server on storage other than Raft always reports `joined`.
  const isFree = ["not_joining", "searching", "joined"].includes(join?.phase ?? "");
  return isFree && !seal?.initialized && !seal?.opening;
}

/** Whether the member list is current, as opposed to the last one seen. */
export function isLive() {
  return hasLeader() && !node.reading.error && !cluster.reading.error && !!cluster.reading.value;
}

/** Whether the token is invalid, as opposed to lacking a capability. */
export function isRejected() {
  return isSecondary() ? cluster.isDenied : access.isDenied;
}

export function isSignedIn() {
  const { value, error } = access.reading;
  return isUnsealed() && hasToken() && !!(value ?? error) && !isRejected();
}

/** @param {string} capability @param {typeof PATHS[number]} path */
export function may(capability, path) {
  return isSignedIn() && allows(access.reading.value?.capabilities, capability, path);
}

export function offersMembers() {
  return isClustered() && may("read", "sys/storage/raft/autopilot/state") && !cluster.isDenied;
}

export function offersUsage() {
  return isClustered() && !isSecondary() && may("read", "sys/storage/raft/usage");
}

function offersSnapshots() {
  return node.reading.value?.seal.storage_type === "raft" && isSignedIn() && !isSecondary();
}

export function offersDownload() {
  return offersSnapshots() && may("read", "sys/storage/raft/snapshot");
}

export function offersSchedules() {
  const path = "sys/storage/raft/snapshot-auto/config/";
  return offersSnapshots() && may("list", path) && may("sudo", path);
}

export function offersRestore() {
  const mayRestore = may("update", "sys/storage/raft/snapshot");
  return offersSnapshots() && (mayRestore || may("update", "sys/storage/raft/snapshot-force"));
}

/** @param {string} source "time" or "file". */
export function offersRecovery(source) {
  const path = source === "time" ? "sys/storage/raft/snapshot-at" : "sys/storage/raft/snapshot-load";
  return offersSnapshots() && may("update", path) && (source !== "time" || may("sudo", path));
}

export function isRestoring() {
  const { value, error } = restore.reading;
  return !error && (value?.phase === "verifying" || value?.phase === "restoring");
}

/** Whether `member` is the node that served the web UI. */
export function isThisNode(/** @type {T.Member} */ member) {
  return withoutScheme(node.reading.value?.join.cluster_addr ?? "") === member.address;
}

function refreshCluster() {
  for (const poll of polls) if (poll !== node) poll.refresh();
}

/** @returns {Promise<Node>} */
async function loadNode() {
  const codes = ["standby", "sealed", "uninit", "removed", "drsecondary"];
  const [seal, health, join] = await Promise.all([
    read("sys/seal-status"),
    read(`sys/health?${codes.map((name) => `${name}code=200`).join("&")}`),
    read("sys/storage/raft/join/status"),
  ]);
  // This fails if the node has sealed in the meantime. The next poll will show that.
  const leader = seal.sealed ? undefined : await read("sys/leader").catch(() => undefined);
  return { seal, health, join, leader };
}

/** @returns {Promise<Access | undefined>} */
async function loadAccess() {
  if (!hasToken() || !isUnsealed()) return undefined;
  if (isSecondary()) return { mounts: {}, auth: {} };
  // Every valid token may read this path, whatever its policies.
  const { secret, auth } = await read("sys/internal/ui/mounts");
  return { mounts: secret, auth, capabilities: await readCapabilities(PATHS) };
}

/** @returns {Promise<Cluster | undefined>} */
async function loadCluster() {
  // On a secondary, only this request can tell whether the token is valid.
  const isWanted = isSecondary() ? hasToken() : may("read", "sys/storage/raft/autopilot/state");
  if (!isWanted || !isClustered()) return undefined;
  try {
    const state = await read("sys/storage/raft/autopilot/state");
    return { members: Object.values(state.servers), failureTolerance: state.failure_tolerance };
  } catch (error) {
    // 404 means that autopilot is disabled.
    if (statusOf(error) !== 404) throw error;
  }
  const servers = await readConfiguration(isSecondary());
  /** @type {{nodes: (Partial<T.Member> & {hostname: string})[]} | undefined} */
  const status = isSecondary() ? undefined : await read("sys/ha-status").catch(except(403));
  return {
    members: servers.map(({ node_id: id, address, leader, voter }) => {
      const suffrage = voter ? "voter" : "non-voter";
      const { holdfast_version, feature_level } = status?.nodes.find((it) => it.hostname === id) ?? {};
      return { id, address, status: leader ? "leader" : suffrage, holdfast_version, feature_level };
    }),
  };
}

/** @returns {Promise<T.Replication | undefined>} */
async function loadReplication() {
  const mode = node.reading.value?.health.replication_dr_mode;
  return isUnsealed() && mode !== "disabled" ? read("sys/replication/dr/status") : undefined;
}

/** @returns {Promise<T.RestoreStatus | undefined>} */
async function loadRestore() {
  const isWanted = offersSnapshots() && may("read", "sys/storage/raft/restore/status");
  return isWanted || isEmpty() ? read("sys/storage/raft/restore/status") : undefined;
}

let situation = "";
updates.addEventListener("change", () => {
  const { value, error } = node.reading;
  const previous = situation;
  const token = [isSignedIn(), JSON.stringify(access.reading.value?.capabilities)];
  situation = [!error, hasLeader(), value?.leader?.leader_address, isSecondary(), token].join();
  if (situation !== previous) refreshCluster();
});
// A denial may mean that the token has expired.
updates.addEventListener("denied", (event) => {
  if (/** @type {CustomEvent} */ (event).detail !== access) access.refresh();
});
document.addEventListener("visibilitychange", () => document.hidden || refresh());
