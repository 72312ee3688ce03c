// Membership changes: a dry run, its forecast for the operator to confirm, then the change.

/** @import { Forecast, Member, Quorum } from "./types.js" */
import { isUncertain, write } from "./api.js";
import { confirm } from "./dialog.js";
import { create, notify, show } from "./dom.js";
import { describe, reason } from "./format.js";
import { isThisNode, refresh } from "./state.js";

/** By path below `sys/storage/raft/`. */
export const CHANGES = {
  "transfer-leader": {
    verb: "Make leader",
    action: "Transfer leadership to",
    done: "Transferred leadership to",
    effect: "Requests pause briefly while it takes over.",
  },
  promote: {
    verb: "Promote",
    action: "Promote",
    done: "Promoted",
    effect: "It will vote and count toward the quorum.",
  },
  demote: {
    verb: "Demote",
    action: "Demote",
    done: "Demoted",
    effect: "It keeps replicating but stops voting. Autopilot will not promote it again.",
  },
  "remove-peer": {
    verb: "Remove",
    action: "Remove",
    done: "Removed",
    effect: "It seals itself and must join again to return.",
  },
};

/** @type {[keyof Quorum, string][]} */
const FIGURES = [
  ["voters", "Voters"],
  ["voters_in_contact", "Reachable voters"],
  ["quorum", "Quorum"],
  ["failure_tolerance", "Failure tolerance"],
];

let isBusy = false;

/** @param {keyof typeof CHANGES} kind @param {Member} member */
export async function change(kind, member) {
  if (isBusy) return;
  isBusy = true;
  let isSent = false;
  try {
    if (!(await approve(kind, member))) return;
    notify(`${CHANGES[kind].action} ${member.id}: in progress…`, "warn");
    isSent = true;
    await write(`sys/storage/raft/${kind}`, { server_id: member.id });
    notify(`${CHANGES[kind].done} ${member.id}.`, "good");
  } catch (error) {
    const outcome = isSent && isUncertain(error)
      ? "The change may still have been made; check the members."
      : "Nothing was changed.";
    notify(`${CHANGES[kind].action} ${member.id}: ${reason(error)}. ${outcome}`, "bad");
  } finally {
    isBusy = false;
    refresh();
  }
}

/**
 * Asks until the operator cancels, or confirms a forecast that still holds.
 * @param {keyof typeof CHANGES} kind
 * @param {Member} member
 */
async function approve(kind, member) {
  const { verb, action } = CHANGES[kind];
  notify(`${action} ${member.id}: checking the quorum…`, "warn");
  let confirmed = "";
  for (;;) {
    /** @type {Forecast} */
    const forecast = await write(`sys/storage/raft/${kind}`, { server_id: member.id, dry_run: true });
    if (JSON.stringify(forecast) === confirmed) return true;
    const body = explain(kind, member, forecast);
    if (confirmed) body.unshift(create("p", "alert warn", "The cluster changed. Check the new forecast."));
    show("notice", false);
    const title = `${action} ${member.id}?`;
    const isDestructive = kind === "remove-peer";
    if (!(await confirm({ title, body, verb, isDestructive, isRefused: !forecast.allowed }))) return false;
    confirmed = JSON.stringify(forecast);
  }
}

/** @param {keyof typeof CHANGES} kind @param {Member} member @param {Forecast} forecast */
function explain(kind, member, { allowed, objection, before, after }) {
  if (!before || !after) return [create("p", "", "It is no longer a member.")];
  const sentences = [CHANGES[kind].effect];
  if (member.status === "leader") sentences.push("It transfers leadership first.");
  if (kind === "remove-peer" && isThisNode(member)) {
    sentences.push("It serves this web UI, so continue on another node afterwards.");
  }
  /** @type {HTMLElement[]} */
  const body = [create("p", "", sentences.join(" ")), forecastTable(before, after)];
  if (!allowed) {
    body.push(create("p", "alert", `Refused. ${describe(objection)}`));
  } else if (after.failure_tolerance === 0) {
    body.push(create("p", "alert warn", "Afterwards, the failure of one more voter stops the cluster."));
  }
  return body;
}

/** @param {Quorum} before @param {Quorum} after */
function forecastTable(before, after) {
  const head = ["Forecast", "Now", "After"].map((title) => create("th", "", title));
  const rows = FIGURES.map(([key, name]) =>
    create(
      "tr",
      "",
      create("th", "", name),
      create("td", "", String(before[key])),
      create("td", before[key] === after[key] ? "" : "changed", String(after[key])),
    ),
  );
  return create("table", "", create("thead", "", create("tr", "", ...head)), create("tbody", "", ...rows));
}
