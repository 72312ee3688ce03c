// Saving a snapshot. The browser gets the file only after the whole of it has been checked.

import { send } from "./api.js";
import { byId, guardUnload, onSubmit, saveFile, setProgress, setText, show } from "./dom.js";
import { bytes, reason } from "./format.js";
import { offersDownload } from "./state.js";
import { isInView } from "./views.js";

/** Web Crypto cannot hash a stream, so the whole file must fit in memory. */
const HASHED_BYTES_MAX = 512 * 1024 * 1024;

export function render() {
  show("download", offersDownload() && isInView("backups"));
}

onSubmit("download-form", async () => {
  setText(byId("download-result"), "");
  try {
    const { file, checks } = await fetchSnapshot("download-progress");
    const name = `holdfast-${new Date().toISOString().replace(/[-:]|\.\d+/g, "")}.snap`;
    saveFile(name, file);
    setText(byId("download-result"), `Received ${name} (${bytes(file.size)}). ${checks}`);
  } catch (error) {
    throw new Error(`no snapshot was saved: ${reason(error)}`, { cause: error });
  }
});

/**
 * Receives and checks a snapshot.
 * @param {string} progressId
 * @param {Date} [time] An earlier state to ask for.
 */
export async function fetchSnapshot(progressId, time) {
  setProgress(progressId, "Preparing the snapshot…");
  const allowUnload = guardUnload();
  try {
    const response = await send(`sys/storage/raft/snapshot${time ? `?at=${time.toISOString()}` : ""}`);
    // An older server ignores the time and sends the current state.
    if (time && !response.headers.has("X-Holdfast-Snapshot-Index")) {
      await response.body?.cancel();
      throw new Error("the active node does not support point-in-time recovery");
    }
    const length = Number(response.headers.get("Content-Length"));
    const file = await receive(response, length, progressId);
    return { file, checks: await verify(file, length, response.headers.get("Repr-Digest")) };
  } finally {
    allowUnload();
    show(progressId, false);
  }
}

/** @param {Response} response @param {number} length @param {string} progressId */
async function receive(response, length, progressId) {
  let received = 0;
  const counter = new TransformStream({
    transform(chunk, stream) {
      received += chunk.length;
      const total = length ? ` of ${bytes(length)}` : "";
      setProgress(progressId, `Received ${bytes(received)}${total}`, received, length);
      stream.enqueue(chunk);
    },
  });
  const headers = { "Content-Type": "application/octet-stream" };
  return new Response(response.body?.pipeThrough(counter), { headers }).blob().catch(() => {
    throw new Error(`the transfer was interrupted after ${bytes(received)}`);
  });
}

/**
 * Throws unless the file is known to be complete, and describes what was checked.
 * @param {Blob} file
 * @param {number} length Zero if a proxy removed the header.
 * @param {string | null} digest
 */
async function verify(file, length, digest) {
  if (length && file.size !== length) throw new Error(`received ${file.size} of ${length} bytes`);
  // Browsers offer Web Crypto only over TLS and on loopback.
  if (digest && isSecureContext && file.size <= HASHED_BYTES_MAX) {
    const hash = new Uint8Array(await crypto.subtle.digest("SHA-256", await file.arrayBuffer()));
    if (digest.includes(`sha-256=:${btoa(String.fromCharCode(...hash))}:`)) {
      return "Its SHA-256 checksum matches.";
    }
    throw new Error("the SHA-256 checksum does not match");
  }
  if (!length) throw new Error("the response has no length, and its checksum cannot be verified here");
  return "Only its length was checked; run holdfast operator raft snapshot verify on it.";
}
