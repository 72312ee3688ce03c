// Initialization, and the one-time display of its keys.

/** @import { Fact } from "./dom.js" */
import { write } from "./api.js";
import { byId, guardUnload, input, onSubmit, saveFile, setFacts, setText, show } from "./dom.js";
import { isEmpty, node, refresh } from "./state.js";

/**
 * The server's response, until the operator confirms that it is saved.
 * @type {{response: object, allowUnload: () => void} | undefined}
 */
let unsaved;

export function hasUnsavedKeys() {
  return unsaved !== undefined;
}

export function render() {
  // The request keeps its form, and so its error message, on screen.
  const isPending = byId("init-form").querySelector("[aria-disabled=true]") !== null;
  show("init", (isEmpty() || isPending) && !unsaved);
  setText(byId("init-shares-label"), isAutoSeal() ? "Recovery key shares" : "Key shares");
}

function isAutoSeal() {
  return node.reading.value?.seal.recovery_seal === true;
}

onSubmit("init-form", async () => {
  const [field, name] = isAutoSeal() ? ["recovery", "Recovery key"] : ["secret", "Unseal key"];
  const threshold = input("init-threshold").valueAsNumber;
  const allowUnload = guardUnload();
  const response = await write("sys/init", {
    [`${field}_shares`]: input("init-shares").valueAsNumber,
    [`${field}_threshold`]: threshold,
  }).catch((error) => {
    allowUnload();
    throw error;
  });
  unsaved = { response, allowUnload };

  /** @type {string[]} */
  const keys = response.recovery_keys_base64 ?? response.keys_base64;
  const facts = keys.map((key, index) => /** @type {Fact} */ ([`${name} ${index + 1}`, key]));
  setFacts(byId("keys-list"), [...facts, ["Root token", response.root_token]]);
  const purpose = isAutoSeal() ? "generate a root token" : "unseal a node after every restart";
  const advice = `You need ${threshold} of the ${keys.length} to ${purpose}.`;
  setText(byId("keys-advice"), `The server cannot show these keys again. ${advice}`);
  show("init", false);
  show("keys", true);
  byId("keys").focus();
  await refresh();
});

byId("keys-download").addEventListener("click", () => {
  const json = JSON.stringify(unsaved?.response, null, 2);
  saveFile("holdfast-keys.json", new Blob([json], { type: "application/json" }));
});

onSubmit("keys-form", async () => {
  unsaved?.allowUnload();
  unsaved = undefined;
  setFacts(byId("keys-list"), []);
  input("keys-saved").checked = false;
  show("keys", false);
  await refresh();
});
