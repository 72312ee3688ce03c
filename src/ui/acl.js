// The API of ACL policies.

import { encodePath, except, read, send, write } from "./api.js";
import { canonical } from "./json.js";
import { needs } from "./screen.js";

/** @typedef {{policy: string, version?: number} & Record<string, unknown>} Policy */

export const FOLDER = "sys/policies/acl/";

/** No policy has this version. */
const NO_VERSION = -2;

/** @returns {Promise<Policy | undefined>} */
export function load(/** @type {string} */ name) {
  return read(encodePath(FOLDER + name)).catch(except(404)).catch(needs("read", FOLDER + name));
}

/**
 * Writes with check-and-set. Resolves to the response, or to undefined if the policy is no longer `base`.
 * @param {string} name
 * @param {Policy | undefined} base Undefined for a new policy.
 * @param {object} body
 * @returns {Promise<{warnings?: string[]} | undefined>}
 */
export async function save(name, base, body) {
  const put = (/** @type {number} */ cas) => write(encodePath(FOLDER + name), { ...body, cas })
    .catch(needs(base ? "update" : "create or update", FOLDER + name));
  let version = base ? base.version : -1;
  // A read returns the version only with `cas_required`, but a refused write always names it.
  version ??= await put(NO_VERSION).catch((error) => {
    const named = /did not match the current version (\d+)$/.exec(error.message);
    if (!named) throw error;
    return Number(named[1]);
  });
  if (base && canonical(await load(name)) !== canonical(base)) return undefined;
  return put(Number(version)).catch((error) => {
    if (error.status !== 400 || !error.message.startsWith("check-and-set")) throw error;
    return undefined;
  });
}

export async function remove(/** @type {string} */ name) {
  await send(encodePath(FOLDER + name), { method: "DELETE" }).catch(needs("delete", FOLDER + name));
}

/**
 * The line, from 1, that a parse error is about.
 * @param {string} message
 * @param {string} text
 */
export function lineOf(message, text) {
  const problem = /^failed to parse policy: (.*)/s.exec(message)?.[1] ?? "";
  const stated = /^line (\d+):| on line (\d+)$/.exec(problem);
  if (stated) return Number(stated[1] ?? stated[2]);
  // Errors that keep OpenBao's text name only the rule's path, and sometimes the value.
  const [path, ...others] = problem.match(/"(?:[^"\\]|\\.)*"/g) ?? [];
  if (!path) return undefined;
  const lines = text.split("\n").map((line) => (/^\s*(#|\/\/)/.test(line) ? "" : line));
  const rule = lines.findIndex((line) => line.includes(path));
  if (rule < 0) return undefined;
  const value = lines.findIndex((line, index) => index >= rule && line.includes(others.at(-1) ?? path));
  return Math.max(rule, value) + 1;
}
