// Editing a secret as JSON. The text goes to the server as typed, and survives every failed save.

/** @import { Secret } from "./kv.js" */
import { isUncertain } from "./api.js";
import { confirm } from "./dialog.js";
import { byId, create, guardUnload, input, notify, onSubmit, show } from "./dom.js";
import { reason } from "./format.js";
import { save } from "./kv.js";

/**
 * @typedef {object} Draft
 * @property {Secret} base What a save replaces.
 * @property {string} original
 * @property {string} warning What the user must confirm before a save, if anything.
 * @property {() => Promise<Secret>} reload Shows the current secret and resolves to it.
 * @property {() => void} allowUnload
 */

const field = input("editor-text");

/** @type {Draft | undefined} */
let draft;

/** @param {Secret} base @param {Draft["reload"]} reload */
export async function edit(base, reload) {
  if (!(await leave())) return;
  const original = JSON.stringify(base.data ?? { key: "value" }, null, 2);
  const warning = base.isDenied ? "The token may not read this secret. Saving replaces all its keys." : "";
  draft = { base, original, warning, reload, allowUnload: guardUnload() };
  field.value = original;
  show("editor", true);
  field.focus();
}

export function isOpen() {
  return draft !== undefined;
}

/** Closes the editor, unless it has changes that the user chooses to keep. */
export async function leave() {
  if (draft && field.value !== draft.original) {
    const body = [create("p", "", "The text in the editor has not been saved.")];
    const question = { title: "Discard your changes?", body, verb: "Discard", isDestructive: true };
    if (!(await confirm(question))) return false;
  }
  close();
  return true;
}

export function close() {
  draft?.allowUnload();
  draft = undefined;
  field.value = "";
  byId("editor").querySelector(".error")?.replaceChildren();
  show("editor", false);
}

byId("editor-cancel").addEventListener("click", async () => (await leave()) && byId("secret-title").focus());

onSubmit("editor-form", async () => {
  const [saving, text] = [draft, field.value];
  if (!saving) return;
  check(text);
  const { place } = saving.base;
  const path = place.mount + place.name;
  const question = { title: `Replace ${path}?`, body: [create("p", "", saving.warning)] };
  if (saving.warning && !(await confirm({ ...question, verb: "Replace", isDestructive: true }))) return;

  field.readOnly = true;
  const isSaved = await save(saving.base, text).finally(() => (field.readOnly = false)).catch((error) => {
    throw new Error(`${isUncertain(error) ? "the outcome is unknown" : "not saved"}: ${reason(error)}`);
  });
  if (isSaved) notify(`Saved ${path}.`, "good");
  else if (draft !== saving) notify(`${path} was not saved, because it has changed.`, "bad");
  if (draft !== saving) return;
  if (!isSaved) throw new Error(`not saved: ${await rebase(saving)}`);
  close();
  await saving.reload().catch((error) => notify(`Cannot read ${path}: ${reason(error)}.`, "warn"));
});

/** @param {string} text */
function check(text) {
  let value;
  try {
    value = JSON.parse(text);
  } catch (error) {
    throw new Error(`invalid JSON: ${reason(error)}`, { cause: error });
  }
  if (typeof value !== "object" || value === null || Array.isArray(value)) {
    throw new Error('a secret is a JSON object, such as {"key": "value"}');
  }
  if (countKeys(text) !== countKeys(JSON.stringify(value))) throw new Error("a key appears twice");
}

/** @param {string} json */
function countKeys(json) {
  return (json.match(/"(?:[^"\\]|\\.)*"\s*:?/g) ?? []).filter((it) => it.endsWith(":")).length;
}

/** Shows the secret that caused a conflict, lets the next save replace it, and explains that. */
async function rebase(/** @type {Draft} */ conflicted) {
  const { place, revision } = (conflicted.base = await conflicted.reload());
  if (revision === undefined) return "the secret exists, and the token may not read its version";
  const change = place.isVersioned ? `wrote version ${revision}` : "changed the secret";
  conflicted.warning = `Another client ${change}. Your text replaces it; the two are not merged.`;
  return `another client ${change}, shown above. Your text is kept; save again to replace that change`;
}
