// Searching the names of secrets below a folder, or in all mounts. It reads no secret.

import * as address from "./address.js";
import { pages, statusOf } from "./api.js";
import { byId, create, input, onSubmit, setText, show } from "./dom.js";
import { count, number, reason } from "./format.js";
import { locate, mounts, pathOf } from "./kv.js";

const MATCHES_MAX = 200;

/** The folder to search. The empty path stands for all mounts. */
let folder = "";
/** The folder of the last search. */
let searched = "";
/** Counts searches, so that one stops when another starts or the token goes. */
let round = 0;

/** Sets the folder of the next search. The results stay, so that the user can open one after another. */
export function enter(/** @type {string} */ path) {
  folder = path;
  input("search").placeholder = path ? "Names below here" : "Names in all mounts";
}

export function clear() {
  input("search").value = searched = "";
  reset();
}

function reset() {
  round++;
  byId("search-list").replaceChildren();
  setText(byId("search-note"), "");
  setText(byId("search-error"), "");
  show("search-clear", false);
}

byId("search-clear").addEventListener("click", () => {
  clear();
  input("search").focus();
});

onSubmit("search-form", async () => {
  // Opening a result enters its folder, which must not narrow a refined search.
  const isAtResult = [...byId("search-list").querySelectorAll("a")].some((it) => it.hash === location.hash);
  if (!isAtResult) searched = folder;
  reset();
  const [started, scope, words] = [round, searched, fold(input("search").value).split(/\s+/)];
  const [rows, problems] = [byId("search-list"), /** @type {string[]} */ ([])];
  let seen = 0;
  show("search-clear", true);
  setText(byId("search-note"), "Searching…");
  for (const place of scope ? [locate(scope)] : mounts()) {
    try {
      for await (const names of pages(pathOf(place, "metadata"), "scan")) {
        if (started !== round) return;
        seen += names.length;
        const matches = names.map((name) => place.mount + place.name + name)
          .filter((path) => words.every((it) => fold(path.slice(scope.length)).includes(it)));
        const room = MATCHES_MAX - rows.children.length;
        rows.append(...matches.slice(0, room).map(item));
        if (matches.length > room) {
          const note = `These are the first ${MATCHES_MAX} matches. Add a word, or search in a folder.`;
          return setText(byId("search-note"), [note, ...problems].join(" "));
        }
        setText(byId("search-note"), `Searching… ${number(seen)} names so far.`);
      }
    } catch (error) {
      if (started !== round) return;
      const cause = statusOf(error) === 403 ? `the token needs scan on ${pathOf(place, "metadata")}` : "";
      problems.push(`Cannot search ${place.mount}${place.name}: ${cause || reason(error)}.`);
    }
  }
  const matches = count(rows.children.length, "match", "matches");
  const summary = `${matches} among ${count(seen, "name")} in ${scope || "all mounts"}.`;
  const hasSearched = seen > 0 || problems.length === 0;
  setText(byId("search-note"), [...(hasSearched ? [summary] : []), ...problems].join(" "));
});

/** @param {string} text */
function fold(text) {
  return text.normalize().toLowerCase();
}

/** @param {string} path */
function item(path) {
  try {
    return create("li", "", Object.assign(create("a", "", path), { href: address.of(path) }));
  } catch {
    // A path with a dot segment has no URL.
    return create("li", "muted", path);
  }
}
