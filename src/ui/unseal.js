// Entering key shares.

import { write } from "./api.js";
import { byId, input, notify, onSubmit, setProgress, setText, show } from "./dom.js";
import { count, describe } from "./format.js";
import { hasUnsavedKeys } from "./init.js";
import { node, refresh } from "./state.js";

const [emergency, migrate] = [input("unseal-emergency"), input("unseal-migrate")];

export function render() {
  if (!node.reading.value) return;
  const { seal, join } = node.reading.value;
  const hasData = seal.initialized && !["answering", "receiving", "removed"].includes(join.phase);
  const needsKeys = seal.sealed && !seal.opening && (hasData || join.phase === "waiting_for_shares");
  if (!seal.sealed) emergency.checked = false;
  if (!show("unseal", needsKeys && !hasUnsavedKeys())) return;

  // Without the lost seal's stanza, the node reports a Shamir seal, and only its warning tells.
  const isLost = seal.warnings?.some((it) => it.includes("-emergency")) ?? false;
  const takesRecoveryKeys = seal.recovery_seal || isLost;
  let advice = "Enter the cluster's unseal keys one at a time. Key holders can use different browsers.";
  if (isLost) {
    advice = "The seal cannot open this node. Bring it back, or choose emergency unseal.";
  } else if (seal.recovery_seal) {
    advice = `The ${seal.type} seal unseals this node at startup. After a manual seal, enter recovery keys.`;
  }
  setText(byId("unseal-advice"), advice);
  setText(byId("unseal-label"), takesRecoveryKeys ? "Recovery key" : "Unseal key");
  const text = `${seal.progress} of ${count(seal.t, "key")} entered`;
  setProgress("unseal-progress", text, seal.progress, seal.t);
  if (!show("unseal-lost", hasData && (takesRecoveryKeys || seal.migration))) emergency.checked = false;
  show("unseal-caution", emergency.checked);
  if (!show("unseal-migration", seal.migration || emergency.checked)) migrate.checked = false;
}

emergency.addEventListener("change", render);

onSubmit("unseal-form", async () => {
  const key = input("unseal-key").value.trim();
  input("unseal-key").value = "";
  try {
    await write("sys/unseal", { key, migrate: migrate.checked, emergency: emergency.checked });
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
