// The URL of a folder or secret, `#/secrets/PATH?version=N`, and of the pages of other views,
// `#/VIEW/NAME/NAME?MODE`. A browser sends no fragment to a server.

import { encodePath } from "./api.js";

const ROOT = "#/secrets/";

/** @param {string} path @param {number} [version] */
export function of(path, version) {
  return `${ROOT}${encodePath(path)}${version ? `?version=${version}` : ""}`;
}

/** What the URL names, if it names a folder or secret. */
export function parse() {
  if (!location.hash.startsWith(ROOT)) return undefined;
  const [, path, version] = /^([^?]*)(?:\?version=(\d{1,15}))?$/.exec(location.hash.slice(ROOT.length)) ?? [];
  if (path === undefined) throw new Error("a secret's URL takes only ?version=NUMBER");
  return { path: decodeURIComponent(path), version: Number(version) || undefined };
}

/** A name is one segment, even if it has slashes. @param {string} view @param {string[]} names */
export function to(view, ...names) {
  return ["#", view, ...names.map(encodeURIComponent)].join("/");
}

/** What the URL names in a view other than that of secrets. */
export function within(/** @type {string} */ view) {
  const [path, mode = ""] = location.hash.split("?");
  const [, named, ...names] = path.split("/");
  return named === view ? { names: names.filter(Boolean).map(decodeURIComponent), mode } : {};
}

/** Changes the URL without a `hashchange` event. */
export function set(/** @type {string} */ fragment, isNewEntry = false) {
  if (location.hash !== fragment) history[isNewEntry ? "pushState" : "replaceState"](null, "", fragment);
}
