// What the page knows about the cluster, and the polling that keeps it current.

/** @import * as T from "./types.js" */
import { hasToken, read, readConfiguration, statusOf } from "./api.js";
import { withoutScheme } from "./format.js";

/**
 * @typedef {{seal: T.SealStatus, health: T.Health, join: T.JoinStatus, leader?: T.Leader}} Node
 * @typedef {{members: T.Member[], failureTolerance?: number}} Cluster
 */

/**
 * The last successful response of a poll, and the error of the last attempt if it failed.
 * @template Value
 * @typedef {{value?: Value, time?: Date, error?: unknown}} Reading
 */

/** Fires `change` after every poll. */
export const updates = new EventTarget();

/** @template Value */
class Poll {
  /** @type {Reading<Value>} */
  reading = {};
  #round = 0;
  #timer = 0;

  /**
   * @param {() => Promise<Value | undefined>} load
   * @param {() => number} intervalMs
   */
  constructor(load, intervalMs) {
    this.load = load;
    this.intervalMs = intervalMs;
  }

  /** Polls now, and discards the response to any earlier request. */
  async refresh() {
    clearTimeout(this.#timer);
    const round = ++this.#round;
    const reading = await this.load().then(
      (value) => ({ value, time: new Date() }),
      (error) => ({ ...this.reading, error }),
    );
    if (round !== this.#round) return;
    this.reading = reading;
    this.#timer = setTimeout(() => document.hidden || this.refresh(), this.intervalMs());
    updates.dispatchEvent(new Event("change"));
  }
}

// The polls are separate because the server holds cluster requests during an election, while
// the node's own status returns at once.
export const node = new Poll(loadNode, () => 1000);
export const cluster = new Poll(loadCluster, () => 2000);
export const replication = new Poll(loadReplication, () => 2000);
/** @type {Poll<T.RestoreStatus>} */
export const restore = new Poll(loadRestore, () => (isRestoring() ? 500 : 10_000));

/** Polls everything now. Resolves when the node's own status has arrived. */
export function refresh() {
  refreshCluster();
  return node.refresh();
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

export function isDenied() {
  return statusOf(cluster.reading.error) === 403;
}

export function offersSnapshots() {
  const isRaft = node.reading.value?.seal.storage_type === "raft";
  return isRaft && isUnsealed() && hasToken() && !isSecondary();
}

export function isRestoring() {
  const { value, error } = restore.reading;
  return !error && (value?.phase === "verifying" || value?.phase === "restoring");
}

/** Whether `member` is the node that served the page. */
export function isThisNode(/** @type {T.Member} */ member) {
  return withoutScheme(node.reading.value?.join.cluster_addr ?? "") === member.address;
}

function refreshCluster() {
  for (const poll of [cluster, replication, restore]) poll.refresh();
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

/** @returns {Promise<Cluster | undefined>} */
async function loadCluster() {
  if (!hasToken() || !isClustered()) return undefined;
  try {
    const state = await read("sys/storage/raft/autopilot/state");
    return { members: Object.values(state.servers), failureTolerance: state.failure_tolerance };
  } catch (error) {
    // 404 means that autopilot is disabled.
    if (statusOf(error) !== 404) throw error;
  }
  const servers = await readConfiguration(isSecondary());
  return {
    members: servers.map(({ node_id: id, address, leader, voter }) => {
      const suffrage = voter ? "voter" : "non-voter";
      return { id, address, status: leader ? "leader" : suffrage };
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
  return offersSnapshots() || isEmpty() ? read("sys/storage/raft/restore/status") : undefined;
}

let situation = "";
updates.addEventListener("change", () => {
  const { value, error } = node.reading;
  const previous = situation;
  situation = [!error, hasLeader(), value?.leader?.leader_address, isSecondary()].join();
  if (situation !== previous) refreshCluster();
});
document.addEventListener("visibilitychange", () => document.hidden || refresh());
