// The member table. A row lives as long as its member, so its buttons keep the focus.

/** @import { Member } from "./types.js" */
/** @import { Tone } from "./dom.js" */
import { change, CHANGES } from "./change.js";
import { byId, create, setText, show } from "./dom.js";
import { dateTime, duration, entries, number, reason } from "./format.js";
import { cluster, isLive, isSecondary, isThisNode, node, offersMembers } from "./state.js";
import { isInView } from "./views.js";

const COLUMNS = ["Role", "Suffrage", "Health", "Lag", "Last contact", "Version"];

/** @type {Map<string, HTMLTableRowElement>} */
const rows = new Map();

export function render() {
  show("members", offersMembers() && isInView("cluster"));
  const members = (cluster.reading.value?.members ?? []).toSorted((a, b) =>
    a.id.localeCompare(b.id, "en", { numeric: true }),
  );
  setText(byId("members-note"), note());
  show("members-table", members.length > 0);
  byId("members-table").classList.toggle("stale", !isLive());

  for (const [id, row] of rows) {
    if (members.some((member) => member.id === id)) continue;
    row.remove();
    rows.delete(id);
  }
  const body = byId("members-rows");
  const leader = members.find((member) => member.status === "leader");
  members.forEach((member, index) => {
    const row = rows.get(member.id) ?? body.insertBefore(emptyRow(), body.children[index] ?? null);
    rows.set(member.id, row);
    fillRow(row, member, leader);
  });
}

function note() {
  const { value, error, time } = cluster.reading;
  const cause = error && !node.reading.error ? `Cannot read the members: ${reason(error)}. ` : "";
  if (!value) return cause || "Loading…";
  if (!isLive()) return `${cause}This is the last known state, from ${time && dateTime(time)}.`;
  const versions = new Set(value.members.flatMap((member) => member.holdfast_version ?? []));
  return [
    value.failureTolerance === undefined ? "Autopilot is disabled, so health is unknown." : "",
    versions.size > 1 ? "The members run different versions." : "",
  ].join(" ").trim();
}

function emptyRow() {
  const name = create("th", "", create("span", ""), create("small", ""));
  name.scope = "row";
  const cells = COLUMNS.map((label) => {
    const cell = create("td", "", create("span", ""), create("small", ""));
    cell.dataset.label = label;
    return cell;
  });
  const buttons = [0, 1, 2].map(() => create("button", ""));
  return create("tr", "", name, ...cells, create("td", "actions", ...buttons));
}

/** @param {HTMLTableRowElement} row @param {Member} member @param {Member | undefined} leader */
function fillRow(row, member, leader) {
  const [name, role, suffrage, health, lag, contact, version, actions] = row.cells;
  const isLeader = member === leader;
  const isVoter = member.status !== "non-voter";
  const zone = member.redundancy_zone && `zone ${member.redundancy_zone}`;
  const details = [member.address, zone, isThisNode(member) && "this node"];
  fillCell(name, member.id, details.filter(Boolean).join(" · "));
  fillCell(role, isLeader ? "Leader" : "Follower", "", isLeader ? "leader" : "");
  const kind = member.node_type === "non-voter" ? "permanent" : "eligible to vote";
  fillCell(suffrage, isVoter ? "Voter" : "Non-voter", isVoter || !member.node_type ? "" : kind);
  const [word, detail, tone] = healthOf(member);
  fillCell(health, word, detail, "health");
  health.className = tone;
  // A leader reports index 0 for a member that has not responded to it yet.
  const behind = leader?.last_index && member.last_index
    ? entries(Math.max(0, leader.last_index - member.last_index))
    : "Unknown";
  fillCell(lag, isLeader ? "–" : behind);
  fillCell(contact, isLeader || !member.last_contact ? "–" : duration(member.last_contact));
  const level = member.feature_level === undefined ? "" : `feature level ${member.feature_level}`;
  fillCell(version, member.holdfast_version ?? "Unknown", level);

  const [transfer, vote, remove] = actions.querySelectorAll("button");
  fillButton(transfer, member, "transfer-leader", isVoter && !isLeader && !isSecondary());
  fillButton(vote, member, isVoter ? "demote" : "promote", true);
  fillButton(remove, member, "remove-peer", true);
}

/** @param {Member} member @returns {[word: string, detail: string, tone: Tone]} */
function healthOf({ healthy, repair, receives_snapshot: receivesSnapshot }) {
  if (repair) {
    return ["Repairing", `entries ${number(repair.first_index)}–${number(repair.last_index)}`, "warn"];
  }
  if (receivesSnapshot) return ["Catching up", "receiving a snapshot", "warn"];
  if (healthy === undefined) return ["Unknown", "", ""];
  return healthy ? ["Healthy", "", "good"] : ["Unhealthy", "", "bad"];
}

/** @param {HTMLElement} cell @param {string} text */
function fillCell(cell, text, detail = "", className = "") {
  setText(cell.children[0], text);
  cell.children[0].className = className;
  setText(cell.children[1], detail);
}

/**
 * @param {HTMLButtonElement} button
 * @param {Member} member
 * @param {keyof typeof CHANGES} kind
 * @param {boolean} applies
 */
function fillButton(button, member, kind, applies) {
  const isEnabled = applies && isLive();
  setText(button, CHANGES[kind].verb);
  button.ariaLabel = `${CHANGES[kind].verb}: ${member.id}`;
  button.ariaDisabled = String(!isEnabled);
  button.onclick = isEnabled ? () => change(kind, member) : null;
}
