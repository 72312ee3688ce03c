// The state of disaster recovery replication.

/** @import { Fact, Tone } from "./dom.js" */
/** @import { Replication } from "./types.js" */
import { byId, setFacts, show } from "./dom.js";
import { entries, number, reason } from "./format.js";
import { hasLeader, isUnsealed, node, replication } from "./state.js";
import { isInView } from "./views.js";

/** @type {Record<string, string>} */
const ROLES = {
  primary: "Primary",
  secondary: "Secondary",
  bootstrapping: "Secondary, waiting for its first copy",
};

/** @type {Record<string, [string, Tone]>} */
const STATES = {
  "stream-wals": ["Streaming", "good"],
  "merkle-sync": ["Receiving a full copy", "warn"],
  connecting: ["Connecting to the primary", "bad"],
  halted: ["Halted: it holds writes that the primary has lost", "bad"],
  idle: ["No primary is configured", "warn"],
};

export function render() {
  const role = ROLES[node.reading.value?.health.replication_dr_mode ?? ""];
  if (!show("replication", isUnsealed() && !!role && isInView("cluster"))) return;
  const { value } = replication.reading;
  const error = node.reading.error ?? replication.reading.error ?? (hasLeader() ? "" : "no leader");
  /** @type {Fact[]} */
  const facts = [["Role", role]];
  if (error) facts.push(["State", `Unknown: ${reason(error)}`, "warn"]);
  else if (value) facts.push(...(value.mode === "primary" ? primaryFacts(value) : secondaryFacts(value)));
  setFacts(byId("replication-facts"), facts);
}

/** @param {Replication} status @returns {Fact[]} */
function primaryFacts({ secondaries = [], last_wal: index = 0 }) {
  if (secondaries.length === 0) return [["Secondaries", "None", "warn"]];
  return secondaries.map(({ node_id: id, connection_status: status, last_remote_wal: remote }) => {
    const lag = remote === undefined ? "" : `, ${entries(Math.max(0, index - remote))} behind`;
    return status === "connected"
      ? [`Secondary ${id}`, `Connected${lag}`, "good"]
      : [`Secondary ${id}`, `Disconnected${lag}`, "bad"];
  });
}

/** @param {Replication} status */
function secondaryFacts(status) {
  const [state, tone] = STATES[status.state ?? ""] ?? [status.state ?? "", ""];
  /** @type {Fact[]} */
  const facts = [
    ["State", state, tone],
    ["Primary", status.primary_cluster_addr ?? ""],
    ["Primary's index applied", number(status.last_remote_wal ?? 0)],
    ["Promotion", status.primary_demoted ? "The primary was demoted; no force is needed" : ""],
    ["Data", status.corrupted_merkle_tree ? "Differs from the primary's digest" : "", "bad"],
    ["Last error", status.last_error ?? "", "bad"],
  ];
  return facts.filter(([, value]) => value !== "");
}
