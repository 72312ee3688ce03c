// Entering key shares.

import { write } from "./api.js";
import { byId, input, notify, onSubmit, setProgress, setText, show } from "./dom.js";
import { count, describe } from "./format.js";
import { hasUnsavedKeys } from "./init.js";
import { node, refresh } from "./state.js";

export function render() {
  if (!node.reading.value) return;
  const { seal, join } = node.reading.value;
  const hasData = seal.initialized && !["answering", "receiving", "removed"].includes(join.phase);
  const needsKeys = seal.sealed && !seal.opening && (hasData || join.phase === "waiting_for_shares");
  if (!show("unseal", needsKeys && !hasUnsavedKeys())) return;

  const advice = seal.recovery_seal
    ? `The ${seal.type} seal unseals this node at startup. After a manual seal, enter recovery keys.`
    : "Enter the cluster's unseal keys one at a time. Key holders can use different browsers.";
  setText(byId("unseal-advice"), advice);
  setText(byId("unseal-label"), seal.recovery_seal ? "Recovery key" : "Unseal key");
  const text = `${seal.progress} of ${count(seal.t, "key")} entered`;
  setProgress("unseal-progress", text, seal.progress, seal.t);
  if (!show("unseal-migration", seal.migration)) input("unseal-migrate").checked = false;
}

onSubmit("unseal-form", async () => {
  const key = input("unseal-key").value.trim();
  input("unseal-key").value = "";
  try {
    await write("sys/unseal", { key, migrate: input("unseal-migrate").checked });
  } catch (error) {
    // A join hides the form after the last key, and can fail later.
    if (byId("unseal").hidden) notify(describe(error), "bad");
    throw error;
  } finally {
    refresh();
  }
});

byId("unseal-reset").addEventListener("click", () => {
  write("sys/unseal", { reset: true }).then(refresh, (error) => notify(describe(error), "bad"));
});
