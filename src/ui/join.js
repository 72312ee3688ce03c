// Joining this node to a cluster, and the join's progress.

import { write } from "./api.js";
import { byId, input, onSubmit, setFacts, setProgress, show } from "./dom.js";
import { bytes, count, entries, number } from "./format.js";
import { hasUnsavedKeys } from "./init.js";
import { isEmpty, node, refresh } from "./state.js";

/** The phases of a join, in the order of the list in index.html. */
const STEPS = ["searching", "waiting_for_shares", "answering", "receiving"];

export function render() {
  if (!node.reading.value) return;
  const { seal, join } = node.reading.value;
  const step = STEPS.indexOf(join.phase);
  const canJoin = isEmpty() || join.phase === "removed";
  const isRaft = seal.storage_type === "raft";
  if (!show("join", (step >= 0 || (canJoin && isRaft)) && !hasUnsavedKeys())) return;

  show("join-form", canJoin);
  show("join-steps", step >= 0);
  [...byId("join-steps").children].forEach((item, index) => {
    item.ariaCurrent = index === step ? "step" : null;
  });
  setFacts(
    byId("join-targets"),
    join.targets.map(({ leader_api_addr: address, attempts, last_error: error }) =>
      error ? [address, `${error} (${count(attempts, "attempt")})`, "bad"] : [address, "Responded", "good"],
    ),
  );

  if (!show("join-progress", !!join.progress) || !join.progress) return;
  const { snapshot_bytes_received: received = 0, snapshot_bytes_offered: offered } = join.progress;
  const { applied_index: applied, commit_index: committed } = join.progress;
  if (offered) {
    const text = `Received ${bytes(received)} of a ${bytes(offered)} snapshot`;
    setProgress("join-progress", text, received, offered);
  } else {
    const text = `Applied ${number(applied)} of ${entries(committed)}`;
    setProgress("join-progress", text, applied, committed);
  }
}

onSubmit("join-form", async () => {
  await write("sys/storage/raft/join", {
    leader_api_addr: input("join-address").value,
    leader_ca_cert: input("join-ca").value,
    non_voter: input("join-non-voter").checked,
  });
  await refresh();
});
