// Restoring a snapshot: a dry run, its report for the operator to confirm, then the restore.

/** @import { SnapshotReport } from "./types.js" */
import { isUncertain, upload, watchSession } from "./api.js";
import { timeOf } from "./archive.js";
import { confirm } from "./dialog.js";
import { byId, create, guardUnload, input, notify, onSubmit } from "./dom.js";
import { setFacts, setProgress, setText, show, showFields } from "./dom.js";
import { fetchSnapshot } from "./download.js";
import { bytes, dateTime, moment, number, reason, timeZone, wallClock } from "./format.js";
import { windows } from "./schedules.js";
import { isEmpty, isRestoring, node, offersDownload, offersRestore, refresh, restore } from "./state.js";
import { isInView } from "./views.js";

const EXTERNAL_MAX = 20;

let isSending = false;

export function render() {
  const bootstraps = isEmpty() && node.reading.value?.seal.storage_type === "raft";
  show("restore", (offersRestore() && isInView("backups")) || bootstraps || isSending);
  show("restore-foreign", !bootstraps);
  show("restore-own", !bootstraps);
  show("restore-ended", !bootstraps);
  const choice = input("restore-source");
  if (!offersDownload()) choice.value = "file";
  show("restore-choice", choice.value === "time" || (offersDownload() && windows().length > 0));
  showFields("restore-by-file", choice.value === "file");
  showFields("restore-by-time", choice.value === "time");

  const status = restore.reading.value;
  if (status && isRestoring()) {
    const { phase, bytes_done: done, bytes_total: total } = status;
    const verb = phase === "verifying" ? "Verifying" : "Restoring";
    setProgress("restore-progress", `${verb}… ${Math.floor((100 * done) / (total || 1))}%`, done, total);
  } else if (!isSending) {
    show("restore-progress", false);
  }
  const time = status?.ended && dateTime(status.ended);
  const outcome = status?.error ? `failed at ${time}: ${status.error}` : `finished at ${time}`;
  setText(byId("restore-last"), time ? `The last restore ${outcome}.` : "");
}

byId("restore-source").addEventListener("change", () => {
  const end = windows().at(-1)?.end;
  if (end) input("restore-time").value = wallClock(end);
  setText(byId("restore-zone"), `Time (${timeZone()})`);
  render();
});

onSubmit("restore-form", async () => {
  const hasLeft = watchSession();
  const { file, name, time } = await source();
  if (hasLeft()) return;
  const bootstraps = isEmpty();
  const route = `sys/storage/raft/snapshot${input("restore-force").checked ? "-force" : ""}`;
  const query = new URLSearchParams();
  if (input("restore-drill").checked) query.set("drill", "true");
  if (input("restore-preserve").checked && !bootstraps) query.set("preserve_external", "true");
  if (input("restore-revocations").checked && !bootstraps) query.set("preserve_revocations", "true");
  const path = query.size > 0 ? `${route}?${query}` : route;
  query.set("dry_run", "true");

  /** @type {SnapshotReport} */
  const report = await post(`${route}?${query}`, file, "Verifying…").catch((error) => {
    throw new Error(`the dry run failed: ${reason(error)}`);
  });
  if (hasLeft()) return;
  const body = explain(report, file, time, bootstraps);
  if (!(await confirm({ title: `Restore ${name}?`, body, verb: "Restore", isDestructive: true }))) {
    return;
  }

  // A restore can seal the node and hide this form, so the outcome goes to the notice.
  const watch = setInterval(() => isRestoring() || restore.refresh(), 1000);
  try {
    await post(path, file, "Restoring…");
    const next = report.seals ? " Unseal with the snapshot's keys." : "";
    notify(`Restored ${name}.${next}`, "good");
    input("restore-file").value = "";
    for (const option of ["force", "drill", "preserve", "revocations"]) {
      input(`restore-${option}`).checked = false;
    }
  } catch (error) {
    const text = isUncertain(error)
      ? `The outcome of the restore is unknown: ${reason(error)}. Check the data before you retry.`
      : `The restore was refused: ${reason(error)}.`;
    notify(text, "bad");
  } finally {
    clearInterval(watch);
    refresh();
  }
});

/** The snapshot that the form names. */
async function source() {
  const file = input("restore-file").files?.[0];
  if (file && input("restore-source").value === "file") {
    return { file, name: file.name, time: await timeOf(file) };
  }
  const time = new Date(input("restore-time").value);
  isSending = true;
  try {
    const { file } = await fetchSnapshot("restore-progress", time);
    return { file, name: `the state of ${dateTime(time)}`, time };
  } catch (error) {
    throw new Error(`cannot recover that time: ${reason(error)}`, { cause: error });
  } finally {
    isSending = false;
  }
}

/** @param {string} path @param {Blob} file @param {string} afterUpload */
async function post(path, file, afterUpload) {
  const allowUnload = guardUnload();
  const showProgress = (/** @type {number} */ sent) => {
    if (sent === file.size) setProgress("restore-progress", afterUpload);
    else setProgress("restore-progress", `Uploaded ${bytes(sent)} of ${bytes(file.size)}`, sent, file.size);
  };
  isSending = true;
  showProgress(0);
  try {
    return await upload(path, file, showProgress);
  } finally {
    isSending = false;
    allowUnload();
    show("restore-progress", false);
  }
}

/**
 * @param {SnapshotReport} report
 * @param {Blob} file
 * @param {Date | undefined} time
 * @param {boolean} bootstraps
 */
function explain(report, file, time, bootstraps) {
  const facts = setFacts(create("dl", "facts"), [
    ["Taken", time ? moment(time) : "Unknown"],
    ["Cluster", report.cluster_name ?? "Unknown: sealed with other keys"],
    ["Log index", `${number(report.index)} in term ${number(report.term)}`],
    ["Storage entries", number(report.entries)],
    ["Size", bytes(file.size)],
    ["Members then", report.servers.join(", ")],
    ["Seal", report.seal_type ?? "Unknown"],
  ]);
  const warnings = [];
  if (bootstraps) {
    warnings.push("This node becomes a new cluster. You need the snapshot's keys to unseal it.");
  } else {
    warnings.push("Every write since the snapshot is lost, and tokens revoked since then work again.");
    if (report.seals) warnings.push("All nodes will seal. You need the snapshot's keys to unseal them.");
  }
  if (report.drill) warnings.push("The cluster will be in drill mode.");
  const external = report.external ?? [];
  for (const { kind, name, effect } of external.slice(0, EXTERNAL_MAX)) {
    warnings.push(`The ${kind} ${name}: ${effect}.`);
  }
  if (external.length > EXTERNAL_MAX) warnings.push("The CLI's dry run lists further effects.");
  if (external.some(({ kind }) => kind === "database" || kind === "snapshot destination")) {
    warnings.push("Unless the snapshot's cluster is gone, cancel and choose Drill.");
  }
  for (const { kind, name, effect } of report.unsupported ?? []) {
    warnings.push(`Unsupported ${kind} ${name}: ${effect}.`);
  }
  return [create("p", "", "The dry run passed."), facts, create("p", "alert warn", warnings.join("\n"))];
}
