// The KV engine's API, in versions 1 and 2.

/** @import { Version } from "./types.js" */
import { allows, ApiError, encodePath, except, read, readCapabilities } from "./api.js";
import { readText, send, statusOf, write } from "./api.js";
import { parseExactly } from "./json.js";
import { access } from "./state.js";

/** @typedef {{mount: string, isVersioned: boolean, name: string}} Place A folder or a secret. */

/**
 * @typedef {object} Secret
 * @property {Place} place
 * @property {Record<string, unknown>} [data] Absent if it is missing, deleted or denied.
 * @property {boolean} isDenied The token may not read the data.
 * @property {number} [version] The version that was read.
 * @property {Version[]} versions Newest first. Without access to the metadata, only the one read.
 * @property {number | string} [revision] What a write replaces: the current version, or in KV
 *   version 1 the data. It is 0 for a new secret, and absent if the token may not know.
 * @property {{write: boolean, delete: boolean, deleteOld: boolean, undelete: boolean}} may
 */

export const PAGE_SIZE = 200;

/** The KV mounts on which the token has any capability. */
export function mounts() {
  const all = Object.entries(access.reading.value?.mounts ?? {});
  return all.filter(([, { type }]) => type === "kv" || type === "generic")
    .map(([mount, { options }]) => ({ mount, isVersioned: options?.version === "2", name: "" }));
}

/** @param {string} path @returns {Place} */
export function locate(path) {
  const root = mounts().find(({ mount }) => `${path}/`.startsWith(mount));
  if (!root) throw new Error(`the token has no access to a KV mount at "${path}"`);
  encodePath(path);
  return { ...root, name: path.slice(root.mount.length) };
}

export function isFolder(/** @type {Place} */ { name }) {
  return name === "" || name.endsWith("/");
}

/** @param {Place} folder @param {string} after @returns {Promise<string[]>} */
export async function list(folder, after, snapshotId = "") {
  /** @param {string} last @returns {Promise<string[]>} */
  const page = async (last, limit = "") => {
    let query = `list=true${limit}&after=${encodeURIComponent(last)}`;
    if (snapshotId) query += `&read_snapshot_id=${snapshotId}`;
    return (await read(`${url(folder, "metadata")}?${query}`).catch(except(404)))?.keys ?? [];
  };
  try {
    return await page(after, `&limit=${PAGE_SIZE}`);
  } catch (error) {
    if (statusOf(error) !== 403) throw error;
  }
  // A policy's `pagination_limit` denies a larger limit, and shortens a page that has none.
  let keys = await page(after);
  const names = [...keys];
  while (keys.length > 0 && names.length < PAGE_SIZE) {
    keys = await page(names[names.length - 1]);
    names.push(...keys);
  }
  return names.slice(0, PAGE_SIZE);
}

/** Lists whole pages until it has `count` names, or all of them. */
export async function listUpTo(/** @type {Place} */ folder, /** @type {number} */ count, snapshotId = "") {
  /** @type {string[]} */
  const names = [];
  for (;;) {
    const page = await list(folder, names.at(-1) ?? "", snapshotId);
    names.push(...page);
    if (page.length < PAGE_SIZE || names.length >= count) return names;
  }
}

/**
 * A secret's data in a loaded snapshot: null if there is none, and undefined if it is denied.
 * @returns {Promise<Secret["data"] | null>}
 */
export async function readEarlier(/** @type {Place} */ place, /** @type {string} */ snapshotId) {
  const body = await readData(`${url(place, "data")}?read_snapshot_id=${snapshotId}`);
  return body && place.isVersioned ? body.data : body;
}

/**
 * @param {Place} place
 * @param {number} [wanted] A version other than the current one.
 * @returns {Promise<Secret>}
 */
export async function load(place, wanted) {
  const [body, metadata, may] = await Promise.all([
    readData(`${url(place, "data")}${wanted ? `?version=${wanted}` : ""}`),
    place.isVersioned ? read(url(place, "metadata")).catch(except(403, 404)) : undefined,
    permissions(place),
  ]);
  const isDenied = body === undefined;
  if (!place.isVersioned) {
    const revision = body ? JSON.stringify(body) : 0;
    return { place, may, isDenied, data: body ?? undefined, versions: [], ...(!isDenied && { revision }) };
  }
  const own = body?.metadata && JSON.parse(JSON.stringify(body.metadata));
  const history = Object.entries(metadata?.versions ?? (own ? { [own.version]: own } : {}));
  const versions = history.map(([key, it]) => ({ ...it, version: Number(key) })).reverse();
  // The metadata may be newer than the data. An edit must then conflict, not replace it unseen.
  const current = isDenied || wanted ? metadata?.current_version : (own?.version ?? 0);
  const data = body?.data ?? undefined;
  return { place, may, isDenied, data, version: wanted ?? current, versions, revision: current };
}

/**
 * Writes JSON text as it is. Resolves to false if the secret is no longer `base`.
 * KV version 1 has no check-and-set, so a write just after the comparison goes unnoticed.
 * @param {Secret} base
 * @param {string} json
 */
export async function save(base, json) {
  const { place, revision } = base;
  const now = await load(place);
  // After a restore or a deletion of the metadata, another write can have the same version.
  /** @param {Secret} it */
  const created = (it) => it.versions.find(({ version }) => version === revision)?.created_time;
  if (place.isVersioned ? created(now) !== created(base) : now.revision !== revision) return false;
  const body = place.isVersioned ? `{"options":{"cas":${revision ?? 0}},"data":${json}}` : json;
  return send(url(place, "data"), { method: "POST", body }).then(() => true, (error) => {
    if (error.status === 400 && error.message.includes("check-and-set")) return false;
    throw error;
  });
}

/** Deletes the version that was read, or in KV version 1 the secret. */
export async function remove(/** @type {Secret} */ { place, version, revision, may }) {
  if (may.deleteOld) {
    const deleted = await write(url(place, "delete"), { versions: [version] }).catch(except(403));
    if (deleted) return;
  }
  // This request names no version, so it would delete a newer one.
  if ((await load(place)).revision !== (version ?? revision)) throw new Error("the secret has changed");
  await send(url(place, "data"), { method: "DELETE" });
}

export async function undelete(/** @type {Secret} */ { place, version }) {
  await write(url(place, "undelete"), { versions: [version] });
}

/** @param {Place} place @param {string} section */
export function pathOf({ mount, isVersioned, name }, section) {
  return `${mount}${isVersioned ? `${section}/` : ""}${name}`;
}

/** @param {Place} place @param {string} section */
function url(place, section) {
  return encodePath(pathOf(place, section));
}

/** Resolves to the response's data, to null if there is none, or to undefined if it is denied. */
async function readData(/** @type {string} */ path) {
  const text = await readText(path).catch((error) => {
    // The 404 of a deleted version has its metadata.
    return error instanceof ApiError && error.status === 404 ? error.body : except(403)(error);
  });
  return text === undefined ? undefined : (parseExactly(text).data ?? null);
}

/** @param {Place} place */
async function permissions(place) {
  const [data, remove, undelete] = ["data", "delete", "undelete"].map((it) => pathOf(place, it));
  const capabilities = await readCapabilities([data, remove, undelete]);
  return {
    write: allows(capabilities, "create", data) || allows(capabilities, "update", data),
    delete: allows(capabilities, "delete", data),
    deleteOld: place.isVersioned && allows(capabilities, "update", remove),
    undelete: place.isVersioned && allows(capabilities, "update", undelete),
  };
}
