// The top of the page: problems, the status tiles, and startup and repair progress.

/** @import { Tone } from "./dom.js" */
/** @import { Node } from "./state.js" */
import { byId, setProgress, setText, show } from "./dom.js";
import { count, dateTime, entries, number, reason, withoutScheme } from "./format.js";
import { cluster, hasLeader, isClustered, isLive, isSecondary, node } from "./state.js";

/** @typedef {[value: string, detail: string, tone: Tone]} Tile */

/** @type {Tile} */
const UNKNOWN = ["Unknown", "", ""];

export function render() {
  const { value, error } = node.reading;
  /** @type {Tile} */
  const tile = value && !error ? nodeTile(value) : ["Unreachable", location.host, "bad"];
  setTile("tile-node", tile);
  document.title = `${tile[0]} · ${location.host} · Holdfast`;
  renderProblem();
  if (!value) return;

  const { seal, join } = value;
  const version = seal.holdfast_version && `v${seal.holdfast_version.replace(/^v/, "")}`;
  setText(byId("cluster-name"), [seal.cluster_name, version].filter(Boolean).join(" · "));
  setText(byId("warnings"), (seal.warnings ?? []).join("\n"));
  if (show("tile-leader", isClustered())) setTile("tile-leader", error ? UNKNOWN : leaderTile(value));
  renderQuorum();

  if (show("startup", !!seal.opening) && seal.opening) {
    const { phase, entries_done: done, entries_total: total } = seal.opening;
    const counted = total > 0 ? `, ${number(done)} of ${entries(total)}` : "";
    setProgress("startup-progress", `Phase: ${phase.replace("_", " ")}${counted}`, done, total);
  }
  if (show("repair", !!join.repair) && join.repair) {
    const { lost, missing } = join.repair;
    const text = `${number(missing)} of ${entries(lost)} still missing`;
    setProgress("repair-progress", text, lost - missing, lost);
  }
}

function renderProblem() {
  const { value, error, time } = node.reading;
  let text = "";
  if (error) {
    text = `Cannot reach ${location.host}: ${reason(error)}. Retrying.`;
    if (time) text += ` The data below is from ${dateTime(time)}.`;
  } else if (isClustered() && !hasLeader()) {
    text =
      "This node has no contact with a leader. An election takes a few seconds. If this lasts, " +
      "check that a majority of the voters is running, unsealed and reachable.";
  } else if (value?.join.phase === "removed") {
    text = "The cluster removed this node. To add it again, join and then unseal it.";
  }
  show("problem", text !== "");
  setText(byId("problem-text"), text);

  const address = (!value?.leader?.is_self && value?.leader?.leader_address) || "";
  if (show("leader-link", !!error && /^https?:\/\//.test(address))) {
    byId("leader-link").setAttribute("href", `${address.replace(/\/$/, "")}/ui/`);
  }
}

/** @param {Node} status @returns {Tile} */
function nodeTile({ seal, health, join }) {
  const { host } = location;
  if (seal.opening) return ["Starting", host, "warn"];
  if (join.phase === "removed") return ["Removed", host, "bad"];
  if (!["not_joining", "joined"].includes(join.phase)) return ["Joining", host, "warn"];
  if (!seal.initialized) return ["Not initialized", host, "warn"];
  if (join.repair) return ["Repairing", host, "warn"];
  if (seal.sealed) return ["Sealed", host, "warn"];
  const detail = `${isSecondary() ? "DR secondary" : "Unsealed"} · ${host}`;
  return [health.standby ? "Standby" : "Active", detail, hasLeader() ? "good" : "warn"];
}

/** @param {Node} status @returns {Tile} */
function leaderTile({ health, leader }) {
  if (!hasLeader()) return ["None", "Requests fail until one is elected", "bad"];
  const members = isLive() ? cluster.reading.value?.members : undefined;
  const name = members?.find((member) => member.status === "leader")?.id;
  const address = withoutScheme(leader?.leader_address ?? "");
  return [name ?? (health.standby ? "Another node" : "This node"), address, ""];
}

function renderQuorum() {
  const { members = [], failureTolerance: tolerance } = cluster.reading.value ?? {};
  for (const id of ["tile-voters", "tile-tolerance"]) {
    if (show(id, isClustered() && tolerance !== undefined) && !isLive()) setTile(id, UNKNOWN);
  }
  if (tolerance === undefined || !isLive()) return;

  const voters = members.filter((member) => member.status !== "non-voter");
  const healthy = voters.filter((member) => member.healthy).length;
  setTile("tile-voters", [
    `${healthy} of ${voters.length}`,
    `The quorum is ${Math.floor(voters.length / 2) + 1}`,
    healthy === voters.length ? "good" : "warn",
  ]);
  setTile(
    "tile-tolerance",
    tolerance > 0
      ? [String(tolerance), `${count(tolerance, "voter")} can fail`, "good"]
      : ["0", "One failure stops the cluster", "warn"],
  );
}

/** @param {string} id @param {Tile} tile */
function setTile(id, [value, detail, tone]) {
  const tile = byId(id);
  tile.className = tone;
  setText(tile.children[1], value);
  setText(tile.children[2], detail);
}
