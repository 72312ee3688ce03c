// Compares secrets with an earlier state. The server holds that state only during the comparison.

/** @import { Place, Secret } from "./kv.js" */
import { read, send, upload, write } from "./api.js";
import { guardUnload, notify } from "./dom.js";
import { bytes, number, reason } from "./format.js";
import { canonical } from "./json.js";
import * as kv from "./kv.js";
import { sleep } from "./poll.js";

/**
 * @typedef {object} Difference
 * @property {string} path
 * @property {"differs" | "unchanged" | "skipped" | "failed"} state
 * @property {string} detail Names keys, never values.
 * @property {() => Promise<boolean>} [recover] Resolves to false if the secret has changed since.
 */

/** @typedef {(text: string, done?: number, total?: number) => unknown} Progress */

const RAFT = "sys/storage/raft";
const NAMES_MAX = 1000;

/**
 * @param {Place} place A secret, or a folder with everything below it.
 * @param {File | string} source A snapshot file, or an age or time.
 * @param {Progress} progress
 * @param {AbortSignal} signal
 * @returns {Promise<{at?: string, differences: Difference[]}>}
 */
export async function compare(place, source, progress, signal) {
  const allowUnload = guardUnload();
  let id = "";
  /** @type {Promise<void> | undefined} */
  let unloading;
  const release = () => id && (unloading ??= unload(id));
  // A closed tab runs no `finally`, and after a sign-out it has no token.
  addEventListener("signout", release);
  try {
    const loading = await load(source, progress);
    id = encodeURIComponent(loading.snapshot_id);
    progress("Loading the earlier state…");
    await awaitReady(id, signal);
    const places = await secretsAt(place, id, signal);
    /** @type {Difference[]} */
    const differences = [];
    for (const it of places) {
      signal.throwIfAborted();
      progress("Comparing…", differences.length, places.length);
      differences.push(await compareOne(it, id));
    }
    return { at: loading.at, differences };
  } finally {
    removeEventListener("signout", release);
    await release();
    allowUnload();
  }
}

/** @param {File | string} source @param {Progress} progress */
function load(source, progress) {
  if (typeof source === "string") return write(`${RAFT}/snapshot-at`, { at: source });
  return upload(`${RAFT}/snapshot-load`, source, (sent) => {
    progress(`Uploaded ${bytes(sent)} of ${bytes(source.size)}`, sent, source.size);
  });
}

/** @param {string} id @param {AbortSignal} signal */
async function awaitReady(id, signal) {
  for (;;) {
    signal.throwIfAborted();
    const { status, error } = await read(`${RAFT}/snapshot-load/${id}`);
    if (status === "ready") return;
    if (status !== "loading") throw new Error(error);
    await sleep(300);
  }
}

/** @param {string} id */
async function unload(id) {
  const options = { method: "DELETE", keepalive: true };
  await send(`${RAFT}/snapshot-load/${id}?force=true`, options).catch((error) => {
    notify(`Cannot unload snapshot ${id}: ${reason(error)}.`, "warn");
  });
}

/** @param {Place} root @param {string} id @param {AbortSignal} signal */
async function secretsAt(root, id, signal) {
  const places = [root];
  // The loop also visits what it appends.
  for (const place of places) {
    signal.throwIfAborted();
    if (!kv.isFolder(place)) continue;
    const names = await kv.listUpTo(place, NAMES_MAX + 1, id).catch((error) => {
      throw new Error(`cannot list ${place.mount}${place.name}: ${reason(error)}`);
    });
    places.push(...names.map((name) => ({ ...place, name: place.name + name })));
    if (places.length - 1 > NAMES_MAX) {
      throw new Error(`the folder held over ${number(NAMES_MAX)} names; use holdfast kv recover -recursive`);
    }
  }
  return places.filter((place) => !kv.isFolder(place));
}

/** @param {Place} place @param {string} id @returns {Promise<Difference>} */
async function compareOne(place, id) {
  const path = place.mount + place.name;
  try {
    const [then, now] = await Promise.all([kv.readEarlier(place, id), kv.load(place)]);
    if (then === undefined || now.isDenied) throw new Error("the token may not read it");
    if (!then) return { path, state: "skipped", detail: "absent or deleted then, or expired since" };
    if (canonical(then) === canonical(now.data)) return { path, state: "unchanged", detail: "" };
    if (!now.may.write) throw new Error("it differs, but the token may not write it");
    const recover = () => kv.save(now, JSON.stringify(then));
    return { path, state: "differs", detail: effects(then, now), recover };
  } catch (error) {
    return { path, state: "failed", detail: reason(error) };
  }
}

/** What a recovery does to each key. @param {Record<string, unknown>} then @param {Secret} secret */
function effects(then, { data: now = {} }) {
  const shared = Object.keys(then).filter((key) => Object.hasOwn(now, key));
  return Object.entries({
    "brings back": Object.keys(then).filter((key) => !Object.hasOwn(now, key)),
    reverts: shared.filter((key) => canonical(then[key]) !== canonical(now[key])),
    removes: Object.keys(now).filter((key) => !Object.hasOwn(then, key)),
  }).filter(([, keys]) => keys.length > 0)
    .map(([verb, keys]) => `${verb} ${keys.map((key) => JSON.stringify(key)).join(", ")}`).join("\n");
}
