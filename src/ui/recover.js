// The dialog that recovers a secret or folder: choose a source, see what differs, write the chosen ones.

/** @import { Difference, Progress } from "./earlier.js" */
/** @import { Place } from "./kv.js" */
import { isUncertain } from "./api.js";
import { byId, create, createRow, guardUnload, input, notify, onSubmit } from "./dom.js";
import { setProgress, setText, show, showFields } from "./dom.js";
import { compare } from "./earlier.js";
import { count, dateTime, number, reason } from "./format.js";
import { offersRecovery } from "./state.js";

const dialog = /** @type {HTMLDialogElement} */ (byId("recover"));
const source = /** @type {HTMLSelectElement} */ (byId("recover-source"));

/** @type {{place: Place, onWritten: () => void} | undefined} */
let target;
/** @type {ReturnType<typeof createChoice>[]} */
let choices = [];
/** Stops a comparison or a series of writes. */
let running = new AbortController();

export function isOffered() {
  return offersRecovery("time") || offersRecovery("file");
}

/** @param {Place} place @param {() => void} onWritten */
export function open(place, onWritten) {
  target = { place, onWritten };
  setText(byId("recover-title"), `Recover ${place.mount}${place.name}`);
  const example = dateTime(Date.now() - 600_000);
  setText(byId("recover-hint"), `Such as 10m, 2d or ${example}. This needs continuous archiving.`);
  const effect = place.isVersioned ? "gets a new version" : "is overwritten; KV version 1 keeps no history";
  setText(byId("recover-effect"), `Each chosen secret ${effect}. Secrets that were created since stay.`);
  for (const option of source.options) option.disabled = !offersRecovery(option.value);
  source.value = offersRecovery("time") ? "time" : "file";
  reset();
  dialog.showModal();
}

export function close() {
  dialog.close();
  target = undefined;
  setText(byId("recover-title"), "");
  reset();
}

dialog.addEventListener("close", () => dialog.open || close());
byId("recover-close").addEventListener("click", close);
// A comparison holds only for the source that it was made with.
byId("recover-form").addEventListener("input", reset);
source.addEventListener("change", reset);

onSubmit("recover-form", async () => {
  if (!target) return;
  reset();
  const { signal } = running;
  const file = source.value === "file" ? input("recover-file").files?.[0] : undefined;
  /** @type {Progress} */
  const progress = (...state) => signal.aborted || setProgress("recover-progress", ...state);
  try {
    const result = await compare(target.place, file ?? input("recover-at").value.trim(), progress, signal);
    if (!signal.aborted) present(result.differences, result.at ? dateTime(result.at) : file?.name);
  } catch (error) {
    if (!signal.aborted) throw new Error(`cannot compare: ${reason(error)}`, { cause: error });
  } finally {
    show("recover-progress", false);
  }
});

onSubmit("recover-plan", async () => {
  const chosen = choices.filter(({ box }) => box.checked);
  if (!target || chosen.length === 0) throw new Error("choose a secret");
  const [{ signal }, { onWritten }, allowUnload] = [running, target, guardUnload()];
  for (const { box } of choices) box.disabled = true;
  let written = 0;
  for (const [index, choice] of chosen.entries()) {
    if (signal.aborted) break;
    setProgress("recover-progress", "Writing…", index, chosen.length);
    if (await apply(choice)) written++;
  }
  allowUnload();
  onWritten();
  const outcome = `Recovered ${number(written)} of ${count(chosen.length, "secret")}.`;
  if (signal.aborted) return notify(`Stopped. ${outcome}`, "warn");
  show("recover-progress", false);
  show("recover-write", false);
  setText(byId("recover-summary"), outcome);
  byId("recover-close").focus();
});

function reset() {
  running.abort();
  [running, choices] = [new AbortController(), []];
  for (const name of ["time", "file"]) showFields(`recover-by-${name}`, source.value === name);
  for (const it of dialog.querySelectorAll(".error, tbody, #recover-summary")) it.replaceChildren();
  show("recover-plan", false);
  show("recover-progress", false);
}

/** @param {Difference[]} differences @param {string} [origin] */
function present(differences, origin) {
  const tally = ["differs", "unchanged", "skipped", "failed"].flatMap((state) => {
    const { length } = differences.filter((it) => it.state === state);
    return length > 0 ? [`${number(length)} ${state === "differs" ? "to recover" : state}`] : [];
  });
  setText(byId("recover-summary"), `Compared with ${origin}: ${tally.join(", ") || "no secrets were here"}.`);
  choices = differences.filter(({ state }) => state !== "unchanged").map(createChoice);
  byId("recover-rows").replaceChildren(...choices.map(({ row }) => row));
  show("recover-plan", choices.length > 0);
  show("recover-write", choices.some(({ recover }) => recover));
}

/** @param {Difference} difference */
function createChoice({ path, state, detail, recover }) {
  const box = create("input", "");
  Object.assign(box, { type: "checkbox", value: path, checked: !!recover, disabled: !recover });
  const row = createRow(create("label", "check", box, path), recover ? detail : `${state}: ${detail}`);
  row.cells[1].className = state === "failed" ? "bad" : "";
  return { row, box, recover };
}

/** Writes one secret, shows the outcome in its row, and resolves to whether it succeeded. */
async function apply(/** @type {typeof choices[number]} */ { row, recover }) {
  let failure = "";
  try {
    if (!(await recover?.())) failure = "not recovered: another client has changed it; compare again";
  } catch (error) {
    failure = `${isUncertain(error) ? "the outcome is unknown" : "not recovered"}: ${reason(error)}`;
  }
  setText(row.cells[1], failure || "recovered");
  row.cells[1].className = failure ? "bad" : "good";
  return !failure;
}
