// Requests to the node that served the web UI.

/** @import { Capabilities } from "./types.js" */

const READ_TIMEOUT_MS = 10_000;
const PAGE_KEYS_MAX = 5000;

let token = "";
let session = 0;

/** A failed request. `status` is 0 if no response arrived. */
export class ApiError extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message, body = "") {
    super(message);
    this.status = status;
    this.body = body;
  }
}

/** @param {string} value The empty string signs out. */
export function setToken(value) {
  token = value;
  session += 1;
}

/** Returns a function that tells whether the user has signed in or out since this call. */
export function watchSession() {
  const begun = session;
  return () => session !== begun;
}

export function currentToken() {
  return token;
}

export function hasToken() {
  return token !== "";
}

/**
 * Sends a request and returns the successful response with its body unread.
 * @param {string} path
 * @param {RequestInit} [options]
 */
export async function send(path, options) {
  const response = await fetch(`../v1/${path}`, { ...options, headers: headers() }).catch(lost);
  if (!response.ok) throw refusal(response.status, await response.text().catch(lost));
  return response;
}

/** @param {string} path @param {RequestInit} [options] */
export async function read(path, options) {
  return payload(await readText(path, options));
}

/** @param {string} path @param {RequestInit} [options] */
export async function readText(path, options) {
  const response = await send(path, { ...options, signal: AbortSignal.timeout(READ_TIMEOUT_MS) });
  return response.text().catch(lost);
}

/**
 * Yields every page of a list or scan.
 * @param {string} folder Not encoded.
 * @param {"list" | "scan"} operation
 */
export async function* pages(folder, operation) {
  let limit = `&limit=${PAGE_KEYS_MAX}`;
  for (let after = ""; ;) {
    const url = `${encodePath(folder)}?${operation}=true&after=${encodeURIComponent(after)}`;
    // A policy's `pagination_limit` denies a larger limit, and shortens a page that has none.
    const page = await read(url + limit).catch((error) => {
      if (statusOf(error) !== 403 || !limit) throw error;
      limit = "";
      return read(url);
    }).catch(except(404));
    /** @type {string[]} */
    const keys = page?.keys ?? [];
    if (keys.length === 0 || keys.at(-1) === after) return;
    yield keys;
    if (limit && keys.length < PAGE_KEYS_MAX) return;
    after = keys[keys.length - 1];
  }
}

/** @param {string} folder Not encoded. */
export async function listAll(folder) {
  const all = [];
  for await (const keys of pages(folder, "list")) all.push(keys);
  return all.flat();
}

/**
 * Has no timeout: the last unseal key of a join returns only when the node has caught up.
 * @param {string} path
 * @param {object} body
 */
export async function write(path, body) {
  const response = await send(path, { method: "POST", body: JSON.stringify(body) });
  return payload(await response.text().catch(lost));
}

/**
 * Posts a file. This uses XMLHttpRequest because `fetch` reports no upload progress.
 * @param {string} path
 * @param {Blob} file
 * @param {(sentBytes: number) => void} onProgress
 */
export async function upload(path, file, onProgress) {
  const request = new XMLHttpRequest();
  request.open("POST", `../v1/${path}`);
  for (const [name, value] of Object.entries(headers())) request.setRequestHeader(name, value);
  request.upload.onprogress = (event) => onProgress(event.loaded);
  await new Promise((resolve) => {
    request.onloadend = resolve;
    request.send(file);
  });
  if (request.status === 0) lost();
  if (request.status >= 300) throw refusal(request.status, request.responseText);
  return payload(request.responseText);
}

/** @returns {Promise<{node_id: string, address: string, leader: boolean, voter: boolean}[]>} */
export async function readConfiguration(/** @type {boolean} */ isSecondary) {
  const path = "sys/storage/raft/configuration";
  const { config } = await (isSecondary ? write(path, { dr_operation_token: token }) : read(path));
  return config.servers;
}

/**
 * Resolves to undefined if the token may not ask, as without the default policy.
 * @param {readonly string[]} paths
 * @returns {Promise<Capabilities | undefined>}
 */
export function readCapabilities(paths) {
  const options = { method: "POST", body: JSON.stringify({ paths }) };
  return read("sys/capabilities-self", options).catch(except(403));
}

/**
 * Unknown capabilities allow everything, which leaves the decision to the server.
 * @param {Capabilities | undefined} capabilities
 * @param {string} capability
 * @param {string} path
 */
export function allows(capabilities, capability, path) {
  return capabilities?.[path]?.some((it) => it === capability || it === "root") ?? true;
}

/** Encodes names for a URL's path. Only a final slash may end an empty segment. */
export function encodePath(/** @type {string} */ path) {
  // A browser resolves dot segments even if they are encoded, and would request another path.
  if (/(^|\/)\.\.?(\/|$)|^\/|\/\//.test(path)) {
    throw new Error(`the web UI cannot use "${path}": it has an empty, "." or ".." segment`);
  }
  return path.split("/").map(encodeURIComponent).join("/");
}

/** A rejection handler that turns errors with these statuses into undefined. */
export function except(/** @type {number[]} */ ...statuses) {
  return (/** @type {unknown} */ error) => {
    if (!statuses.includes(statusOf(error) ?? -1)) throw error;
    return undefined;
  };
}

/** @param {unknown} error */
export function statusOf(error) {
  return error instanceof ApiError ? error.status : undefined;
}

/** Whether a write that failed with `error` may still have taken effect. */
export function isUncertain(/** @type {unknown} */ error) {
  return [0, 500, 502, 503, 504].includes(statusOf(error) ?? -1);
}

/** @returns {Record<string, string>} */
function headers() {
  return { "X-Vault-Request": "true", ...(token && { "X-Vault-Token": token }) };
}

/** The envelope's `data`, or the whole body if there is no envelope. */
function payload(/** @type {string} */ text) {
  const body = JSON.parse(text || "{}");
  return body.data ?? body;
}

/** @returns {never} */
function lost() {
  throw new ApiError(0, "no response from this node");
}

/** @param {number} status @param {string} body */
function refusal(status, body) {
  let text;
  try {
    text = JSON.parse(body).errors.join("; ");
  } catch {
    // A proxy's error page is not JSON.
    text = "";
  }
  text = text.replace(/\d+ errors? occurred:\s+\* /, "").trim() || `HTTP status ${status}`;
  if (text === "origin not allowed") {
    text += `: add ${location.origin} to allowed_origins in sys/config/cors`;
  }
  return new ApiError(status, text, body);
}
