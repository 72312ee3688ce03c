// Editing a secret. The draft survives every failed save and every change by another client.

/** @import { Secret } from "./kv.js" */
import { isUncertain } from "./api.js";
import { confirm } from "./dialog.js";
import { byId, create, guardUnload, input, notify, onSubmit, setText, show } from "./dom.js";
import * as fields from "./fields.js";
import { reason } from "./format.js";
import * as importing from "./import.js";
import { save } from "./kv.js";

/**
 * @typedef {object} Draft
 * @property {Secret} base What a save replaces.
 * @property {string} original
 * @property {string} warning What the user must confirm before a save, if anything.
 * @property {() => Promise<Secret>} reload Shows the current secret and resolves to it.
 * @property {() => void} allowUnload
 */

/** @type {Draft | undefined} */
let draft;

/** @param {Secret} base @param {Draft["reload"]} reload */
export async function edit(base, reload) {
  if (!(await leave())) return;
  fields.fill(base.data ?? {});
  const original = fields.text();
  const warning = base.isDenied ? "The token may not read this secret. Saving replaces all its keys." : "";
  draft = { base, original, warning, reload, allowUnload: guardUnload() };
  show("editor", true);
  fields.focus();
}

export function isOpen() {
  return draft !== undefined;
}

/** Says so if the view shows something other than what the draft started from. */
export function compare(/** @type {Secret} */ shown) {
  const differs = draft && JSON.stringify(shown.data ?? {}, null, 2) !== draft.original;
  const text = "The secret above differs from the one that you began to edit. Your edit is kept.";
  setText(byId("editor-note"), differs ? text : "");
}

/** Closes the editor, unless it has changes that the user chooses to keep. */
export async function leave() {
  if (isChanged()) {
    const body = [create("p", "", "Your edit has not been saved.")];
    const question = { title: "Discard your changes?", body, verb: "Discard", isDestructive: true };
    if (!(await confirm(question))) return false;
  }
  close();
  return true;
}

export function close() {
  draft?.allowUnload();
  draft = undefined;
  fields.fill({});
  importing.reset();
  setText(byId("editor-note"), "");
  show("editor", false);
}

byId("editor-cancel").addEventListener("click", async () => (await leave()) && byId("secret-title").focus());

onSubmit("editor-form", async () => {
  const [saving, text] = [draft, fields.text()];
  if (!saving) return;
  if (text === "{}" && !saving.base.data) throw new Error("enter a key and its value");
  const { place } = saving.base;
  const path = place.mount + place.name;
  const question = { title: `Replace ${path}?`, body: [create("p", "", saving.warning)] };
  if (saving.warning && !(await confirm({ ...question, verb: "Replace", isDestructive: true }))) return;

  lock(true);
  const isSaved = await save(saving.base, text).finally(() => lock(false)).catch((error) => {
    throw new Error(`${isUncertain(error) ? "the outcome is unknown" : "not saved"}: ${reason(error)}`);
  });
  if (isSaved) notify(`Saved ${path}.`, "good");
  else if (draft !== saving) notify(`${path} was not saved, because it has changed.`, "bad");
  if (draft !== saving) return;
  if (!isSaved) throw new Error(`not saved: ${await rebase(saving)}`);
  close();
  await saving.reload().catch((error) => notify(`Cannot read ${path}: ${reason(error)}.`, "warn"));
});

/** Keeps the user from typing what a save in flight would not include. */
function lock(/** @type {boolean} */ isLocked) {
  input("editor-inputs").disabled = isLocked;
}

function isChanged() {
  try {
    return !!draft && fields.text() !== draft.original;
  } catch {
    // The original was valid.
    return true;
  }
}

/** Shows the secret that caused a conflict, lets the next save replace it, and explains that. */
async function rebase(/** @type {Draft} */ conflicted) {
  const { place, revision } = (conflicted.base = await conflicted.reload());
  if (revision === undefined) return "the secret exists, and the token may not read its version";
  const change = place.isVersioned ? `wrote version ${revision}` : "changed the secret";
  conflicted.warning = `Another client ${change}. Your edit replaces it; the two are not merged.`;
  return `another client ${change}, shown above. Save again to replace that change`;
}
