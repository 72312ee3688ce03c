// The fields that the server's OpenAPI document declares for a route.

import { read, watchSession } from "./api.js";

/**
 * @typedef {object} Field
 * @property {string} [type] Absent for a duration, which is a number or a string.
 * @property {string} [description]
 * @property {unknown} [default]
 */

/** @typedef {Record<string, Field>} Fields */

/** @type {{document: any, isStale: () => boolean} | undefined} */
let cached;

/**
 * The fields of a route's write request.
 * @param {string} path As in the document, such as `/auth/userpass/users/{username}`.
 * @returns {Promise<Fields>}
 */
export async function requestFields(path) {
  // The document covers only the mounts that existed, and that the token could reach, when it was read.
  if (!cached || cached.isStale() || !cached.document.paths[path]) {
    const isStale = watchSession();
    cached = { document: await read("sys/internal/specs/openapi"), isStale };
  }
  const { paths, components } = cached.document;
  if (!paths[path]?.post) throw new Error(`the token has no access to ${path.slice(1)}`);
  const { schema } = paths[path].post.requestBody.content["application/json"];
  return components.schemas[schema.$ref.split("/").at(-1)].properties;
}
