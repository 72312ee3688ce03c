// One secret: its keys, its versions and its actions. A value enters the DOM only on request.

/** @import { Place, Secret } from "./kv.js" */
/** @import { Version } from "./types.js" */
import * as address from "./address.js";
import { isUncertain } from "./api.js";
import * as compare from "./compare.js";
import { confirm } from "./dialog.js";
import { byId, copyText, create, createButton, createRow, keepFocus, MASK } from "./dom.js";
import { notify, setText, show } from "./dom.js";
import * as editor from "./editor.js";
import { mask } from "./fields.js";
import { dateTime, reason } from "./format.js";
import * as kv from "./kv.js";
import * as recover from "./recover.js";

/** Fires `change` after a write that may have added or removed a name, and `open` on showing a secret. */
export const changes = new EventTarget();

/** @type {Secret | undefined} */
let shown;
/** @type {number | undefined} The version that the user chose. Otherwise the view shows the current one. */
let pinned;
/** Counts requests, so that a late response cannot replace a newer secret or outlive the token. */
let round = 0;
/** @type {{place: Place, arrival: Promise<unknown>} | undefined} The last secret asked for. */
let requested;
/** @type {Set<string>} The keys whose values are visible. */
const revealed = new Set();

/** @param {Place} place @param {number} [version] */
export async function open(place, version) {
  const started = ++round;
  const arrival = kv.load(place, version);
  requested = { place, arrival };
  const secret = await arrival;
  if (started === round) {
    pinned = version;
    compare.clear();
    revealed.clear();
    fill(secret);
    changes.dispatchEvent(new Event("open"));
    if (!editor.isOpen()) byId("secret-title").focus();
  }
  return secret;
}

/** Reads the secret again. The focus, the visible values and the editor stay as they are. */
export async function reread() {
  // A read in flight may predate the change.
  const asked = requested;
  await Promise.allSettled([asked?.arrival]);
  if (!shown || asked !== requested) return;
  const started = ++round;
  const secret = await kv.load(shown.place, pinned);
  if (started !== round || JSON.stringify(secret) === JSON.stringify(shown)) return;
  keepFocus(byId("secret"), () => fill(secret));
}

/** The secret that is open or opening. */
export function place() {
  return requested?.place;
}

export function close() {
  round++;
  requested = undefined;
  fill(undefined);
}

/** Shows the folder, and the secret's current version, after a recovery. */
export function showRecovered() {
  changes.dispatchEvent(new Event("change"));
  if (shown) open(shown.place).catch((error) => notify(`Cannot read ${path()}: ${reason(error)}.`, "warn"));
}

export function hideValues() {
  revealed.clear();
  compare.clear();
  fill(shown);
  mask();
}

export function path() {
  return shown ? shown.place.mount + shown.place.name : "";
}

export function fragment() {
  return shown && address.of(path(), pinned);
}

/** @param {Secret | undefined} secret */
function fill(secret) {
  shown = secret;
  if (secret) editor.compare(secret);
  show("secret-none", !show("secret", !!secret));
  setText(byId("secret-title"), path());
  setText(byId("secret-note"), secret ? note(secret) : "");
  byId("secret-actions").replaceChildren(...(secret ? actions(secret) : []));
  const rows = Object.entries(secret?.data ?? {}).map(([key, value]) => valueRow(key, value));
  byId("secret-rows").replaceChildren(...rows);
  show("secret-table", rows.length > 0);
  const versions = secret?.versions.map((version) => versionRow(secret, version)) ?? [];
  byId("versions-rows").replaceChildren(...versions);
  show("versions", versions.length > 0);
  compare.offer(secret);
}

/** @param {Secret} secret */
function note(secret) {
  const { data, isDenied, version, revision } = secret;
  if (isDenied) return "The token may not read this secret's values.";
  if (!data) return version ? `Version ${version} is ${stateOf(secret)}.` : "There is no secret here.";
  if (!version) return "KV version 1 keeps no history.";
  const isOld = revision !== undefined && version !== revision;
  return `Version ${version}${isOld ? `. The current version is ${revision}` : ""}.`;
}

/** The state of the version that was read. The server's clock decides it, where that is known. */
function stateOf(/** @type {Secret} */ { data, isDenied, version, versions }) {
  const entry = versions.find((it) => it.version === version);
  if (data) return "live";
  if (!entry) return isDenied ? "unknown" : "no longer kept";
  if (entry.destroyed) return "destroyed";
  return !isDenied || isDeleted(entry) ? "deleted" : "live";
}

/** @param {Version} version */
function isDeleted({ deletion_time: time }) {
  return Date.parse(time) <= Date.now();
}

/** @param {Secret} secret */
function actions(secret) {
  const { place, data, may, version, revision } = secret;
  const state = stateOf(secret);
  const isCurrent = !place.isVersioned || version === revision;
  const exists = state === "live" || (state === "unknown" && !place.isVersioned);
  let verb = revision === 0 ? "Create" : "Write new data";
  if (data) verb = isCurrent ? "Edit" : "Edit as a new version";
  const edit = () => editor.edit(secret, () => reload(place));
  return [
    may.write && createButton(verb, edit, "primary"),
    exists && (may.deleteOld || (may.delete && isCurrent)) && createButton("Delete", () => remove(secret)),
    state === "deleted" && may.undelete && createButton("Undelete", () => undelete(secret)),
    recover.isOffered() && createButton("Recover…", () => recover.open(place, showRecovered)),
    createButton("Copy link", () => copyText(new URL(fragment() ?? "", location.href).href, "the link")),
  ].filter((button) => button !== false);
}

/** @param {string} key @param {unknown} value */
function valueRow(key, value) {
  const text = typeof value === "string" ? value : JSON.stringify(value, null, 2);
  const cell = create("code", "");
  const draw = () => {
    setText(cell, revealed.has(key) ? text : MASK);
    setText(toggle, revealed.has(key) ? "Hide" : "Show");
    toggle.ariaLabel = `${toggle.textContent}: ${key}`;
  };
  const toggle = createButton("", () => {
    if (!revealed.delete(key)) revealed.add(key);
    draw();
  });
  draw();
  const copy = createButton("Copy", () => copyText(text, `the value of ${key}`));
  copy.ariaLabel = `Copy: ${key}`;
  return createRow(key, cell, create("div", "buttons", toggle, copy));
}

/** @param {Secret} secret @param {Version} entry */
function versionRow(secret, entry) {
  const { version, created_time: created, deletion_time: deletion } = entry;
  const button = createButton(`Version ${version}`, () =>
    open(secret.place, version === secret.revision ? undefined : version));
  button.ariaCurrent = String(version === secret.version);
  const state = create("span", "");
  if (version === secret.revision) state.append(create("span", "badge", "current"), " ");
  if (entry.destroyed) state.append(create("span", "badge bad", "destroyed"));
  else if (isDeleted(entry)) state.append(create("span", "badge warn", "deleted"));
  else if (deletion) state.append(create("small", "", `until ${dateTime(deletion)}`));
  return createRow(button, dateTime(created), state);
}

/** @param {Secret} secret */
async function remove(secret) {
  const effect = secret.place.isVersioned
    ? "Clients can no longer read this version. It can be undeleted."
    : "KV version 1 keeps no history, so only a snapshot can bring it back.";
  const question = { title: `Delete ${nameOf(secret)}?`, body: [create("p", "", effect)] };
  if (await confirm({ ...question, verb: "Delete", isDestructive: true })) {
    await change(secret, kv.remove, "Deleted");
  }
}

/** @param {Secret} secret */
function undelete(secret) {
  return change(secret, kv.undelete, "Undeleted");
}

/** @param {Secret} secret @param {(secret: Secret) => Promise<void>} request @param {string} done */
async function change(secret, request, done) {
  try {
    await request(secret);
    notify(`${done} ${nameOf(secret)}.`, "good");
  } catch (error) {
    const outcome = isUncertain(error) ? "The outcome is unknown" : "Nothing was changed";
    notify(`${outcome}: ${reason(error)}.`, "bad");
  }
  if (shown?.place !== secret.place) return;
  await reload(secret.place, secret.version === secret.revision ? undefined : secret.version);
}

/** @param {Place} place @param {number} [version] */
function reload(place, version) {
  changes.dispatchEvent(new Event("change"));
  return open(place, version);
}

/** @param {Secret} secret */
function nameOf({ place, version }) {
  return `${version ? `version ${version} of ` : ""}${place.mount}${place.name}`;
}
