// The secrets view's list of mounts, folders and secrets.

import * as address from "./address.js";
import { except, hasToken, statusOf } from "./api.js";
import { dismiss } from "./dialog.js";
import { byId, create, createButton, input, keepFocus, onClick, onSubmit, setText, show } from "./dom.js";
import * as editor from "./editor.js";
import { describe, reason } from "./format.js";
import { isFolder, list, listUpTo, locate, mounts, PAGE_SIZE } from "./kv.js";
import { watch } from "./live.js";
import * as recover from "./recover.js";
import * as search from "./search.js";
import * as secret from "./secret.js";
import { isRejected, isSignedIn } from "./state.js";
import { isInView } from "./views.js";

/** The path of the open folder. The empty path lists the mounts. */
let folder = "";
/** The last name listed. */
let last = "";
/** Counts requests, so that a late response cannot replace a newer list. */
let round = 0;
/** The latest request for a page of names. */
let listing = Promise.resolve();
let wasShown = false;
/** Whether the view may hold something that the token has read. */
let isUsed = false;

export function render() {
  const isShown = show("secrets", isSignedIn() && isInView("secrets"));
  if (isUsed && (!hasToken() || isRejected())) {
    isUsed = false;
    dismiss();
    recover.close();
    setText(byId("path-error"), "");
    editor.close();
    secret.close();
    search.clear();
    enter("");
  } else if (isShown && !wasShown) {
    isUsed = true;
    // The mount may have been disabled in another view.
    const isGone = folder !== "" && !mounts().some(({ mount }) => folder.startsWith(mount));
    if (isGone && !editor.isOpen()) secret.close();
    browse(isGone ? "" : folder);
    follow();
  } else if (!isShown && wasShown) {
    secret.hideValues();
  }
  wasShown = isShown;
  watchShown();
}

onSubmit("path-form", () => go(input("path").value));
byId("folder-more").addEventListener("click", async () => {
  const next = byId("folder-list").children.length;
  await (listing = extend());
  byId("folder-list").children[next]?.querySelector("button")?.focus();
});
onClick(byId("folder-recover"), () => recover.open(locate(folder), secret.showRecovered));
secret.changes.addEventListener("change", () => browse(folder));
secret.changes.addEventListener("open", () => wasShown && address.set(fragment()));
addEventListener("hashchange", () => (wasShown && isInView("secrets") ? follow() : render()));
onClick(byId("live-refresh"), () => reread(true));
document.addEventListener("visibilitychange", watchShown);

function watchShown() {
  const isInMount = wasShown && mounts().some(({ mount }) => folder.startsWith(mount));
  watch(isInMount ? { folder: locate(folder), secret: secret.place(), reread } : undefined);
}

function reread(/** @type {boolean} */ withSecret) {
  return Promise.all([relist(), withSecret && secret.reread()]);
}

/** The URL fragment of what the view shows. */
function fragment() {
  return secret.fragment() ?? address.of(folder);
}

/** Opens what the URL names. The navigation bar's link names nothing, and keeps what is open. */
async function follow() {
  try {
    const target = address.parse();
    if (!target) address.set(fragment());
    else if (location.hash !== fragment()) await go(target.path, target.version, false);
  } catch (error) {
    setText(byId("path-error"), `Cannot open this URL: ${reason(error)}.`);
  }
}

/**
 * Opens a folder, or a secret and its folder.
 * @param {string} path
 * @param {number} [version]
 */
async function go(path, version, isNewEntry = true) {
  const place = path === "" ? undefined : locate(path);
  if (version && !place?.isVersioned) throw new Error("only KV version 2 keeps versions");
  if (!(await editor.leave())) return address.set(fragment(), true);
  setText(byId("path-error"), "");
  secret.close();
  path = place ? place.mount + place.name : "";
  address.set(address.of(path, version), isNewEntry);
  const isSecret = !!place && !isFolder(place);
  if (!isSecret) byId("folder-path").focus();
  const parent = path.slice(0, path.lastIndexOf("/") + 1);
  const isListed = isSecret && parent === folder;
  const arrivals = [isListed || browse(parent), isSecret && secret.open(place, version)];
  watchShown();
  await Promise.all(arrivals);
  markOpen();
}

/** @param {string} path */
async function browse(path) {
  enter(path);
  if (path !== "") return (listing = extend());
  const rows = mounts().map((it) => item(it.mount, it.isVersioned ? "version 2" : "version 1"));
  byId("folder-list").append(...rows);
}

/** Shows a folder's path with an empty list. */
function enter(/** @type {string} */ path) {
  [folder, last] = [path, ""];
  round++;
  input("path").value = path;
  search.enter(path);
  const mount = mounts().find((it) => path.startsWith(it.mount))?.mount ?? "";
  const names = [mount, ...path.slice(mount.length).split(/(?<=\/)/)].filter(Boolean);
  const links = names.map((name, at) => createButton(name, () => go(names.slice(0, at + 1).join(""))));
  byId("folder-path").replaceChildren(createButton("Mounts", () => go("")), ...links);
  byId("folder-list").replaceChildren();
  setText(byId("folder-note"), "");
  show("folder-more", false);
  show("folder-recover", path !== "" && recover.isOffered());
}

/** Appends the next page of names. */
async function extend() {
  const started = ++round;
  try {
    const names = await list(locate(folder), last);
    if (started === round) append(names);
  } catch (error) {
    const denial = "The token may not list this folder. Enter a secret's path to open it.";
    if (started === round) setText(byId("folder-note"), statusOf(error) === 403 ? denial : describe(error));
  }
}

/** Lists the pages that are shown again, and keeps the scroll position and the focus. */
async function relist() {
  await listing;
  if (folder === "") return;
  const [started, rows] = [round, byId("folder-list")];
  const names = await listUpTo(locate(folder), rows.children.length).catch(except(403));
  if (started !== round) return relist();
  const listed = [...rows.children].map((row) => row.textContent);
  if (!names || JSON.stringify(names) === JSON.stringify(listed)) return;
  const { scrollTop } = rows;
  keepFocus(rows, () => {
    last = "";
    rows.replaceChildren();
    append(names);
  });
  rows.scrollTop = scrollTop;
}

/** @param {string[]} names Whole pages, unless the folder ends. */
function append(names) {
  last = names.at(-1) ?? last;
  byId("folder-list").append(...names.map((name) => item(name)));
  setText(byId("folder-note"), last === "" ? "This folder is empty." : "");
  show("folder-more", names.length > 0 && names.length % PAGE_SIZE === 0);
  markOpen();
}

/** @param {string} name */
function item(name, detail = "") {
  const path = folder + name;
  const button = createButton(name, () => go(path), name.endsWith("/") ? "folder" : "");
  button.value = path;
  if (detail) button.append(create("small", "", detail));
  return create("li", "", button);
}

function markOpen() {
  for (const button of byId("folder-list").querySelectorAll("button")) {
    button.ariaCurrent = String(button.value === secret.path());
  }
}
