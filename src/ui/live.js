// Keeps the secrets view current through the event stream of its folder, and says whether it is.
// Every connection starts by reading again, so the view needs no cursor.

/** @import { Place } from "./kv.js" */
import { allows, readCapabilities, send, statusOf } from "./api.js";
import { byId, setText, show } from "./dom.js";
import { reason } from "./format.js";
import { pathOf } from "./kv.js";
import { Poll, sleep } from "./poll.js";
import { access } from "./state.js";

/**
 * @typedef {object} Scope What the view shows.
 * @property {Place} folder
 * @property {Place} [secret]
 * @property {(withSecret: boolean) => Promise<unknown>} reread
 */

const ROUTE = "sys/events/subscribe/kv*";
/** An idle stream reports progress well within this time. */
const SILENCE_MS = 30_000;
/** However busy a folder is, the view waits this long between reads. */
const PAUSE_MS = 1000;

/** @type {Scope | undefined} */
let scope;
/** The open stream, if `prefix` is not empty. `problem` is undefined until the first response. */
let stream = { prefix: "", stop: new AbortController(), problem: /** @type {string=} */ (undefined) };
const stale = { folder: false, secret: false, isReading: false, problem: "" };

// The server omits the events that a token may not see, so a quiet stream proves nothing.
const grants = new Poll(async () => {
  const paths = subjects();
  if (paths.length === 0) return undefined;
  const known = access.reading.value?.capabilities && (await readCapabilities([ROUTE, ...paths]));
  const [folder, secret] = paths.map((path) =>
    allows(known, "read", ROUTE) && allows(known, "list", path) && allows(known, "subscribe", path));
  return { prefix: paths[0], folder, secret, isKnown: !!known };
}, () => 10_000);

/** Follows `next`, or nothing. Call it whenever the view may have changed. */
export function watch(/** @type {Scope | undefined} */ next) {
  const before = subjects().join("\n");
  // A hidden tab would hold one of the few connections that a browser opens to a host.
  scope = document.hidden ? undefined : next;
  if (subjects().join("\n") !== before) grants.refresh();
  const granted = currentGrants();
  const prefix = granted?.folder || granted?.secret ? granted.prefix : "";
  if (prefix !== stream.prefix) {
    stream.stop.abort();
    stream = { prefix, stop: new AbortController(), problem: undefined };
    if (prefix) maintain(stream);
  }
  render();
}

/** The paths on which the server authorizes the folder's and the secret's events. */
function subjects() {
  return [scope?.folder, scope?.secret].flatMap((place) => (place ? [pathOf(place, "data")] : []));
}

function currentGrants() {
  const { value } = grants.reading;
  return value?.prefix === subjects()[0] ? value : undefined;
}

function render() {
  const text = scope ? status() : "";
  show("live", !!scope);
  setText(byId("live-text"), text);
  byId("live").className = text.startsWith("Live") ? "good" : "";
  show("live-refresh", text !== "Live");
}

function status() {
  const granted = currentGrants();
  if (!granted) return grants.reading.error ? `Not live: ${reason(grants.reading.error)}` : "Connecting…";
  if (!stream.prefix) return "Not live: the token may not subscribe here";
  if (stream.problem === undefined) return "Connecting…";
  if (stream.problem || stale.problem) return `Not live: ${stream.problem || stale.problem}`;
  if (!granted.isKnown) return "Live where the token may subscribe";
  if (granted.secret === false) return "Not live: the token may not subscribe to this secret";
  return granted.folder ? "Live" : "Live for this secret only";
}

/** Reconnects until the stream is stopped. */
async function maintain(/** @type {typeof stream} */ own) {
  while (!own.stop.signal.aborted) {
    const error = await receive(own).catch((error) => error);
    if (own.stop.signal.aborted) return;
    // A revocation ends the stream, and the view must then be cleared.
    if (own.problem === "") access.refresh();
    const code = statusOf(error) ?? 0;
    own.problem = code === 403 ? "the token may not subscribe" : code ? reason(error) : "reconnecting";
    render();
    await sleep([400, 403, 404, 429, 501].includes(code) ? 60_000 : 2000);
  }
}

/** Reads one connection to its end. */
async function receive(/** @type {typeof stream} */ own) {
  const connection = new AbortController();
  const signal = AbortSignal.any([own.stop.signal, connection.signal]);
  let timer = setTimeout(() => connection.abort(), SILENCE_MS);
  try {
    const path = `${ROUTE}?prefix=${encodeURIComponent(own.prefix)}`;
    const { body } = await send(path, { signal, cache: "no-store" });
    const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
    own.problem = "";
    invalidate(true);
    render();
    for (let rest = ""; ;) {
      const chunk = await reader?.read();
      if (!chunk || chunk.done) return;
      clearTimeout(timer);
      timer = setTimeout(() => connection.abort(), SILENCE_MS);
      const lines = (rest + chunk.value).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) handle(JSON.parse(line).data);
    }
  } finally {
    clearTimeout(timer);
    connection.abort();
  }
}

/** @param {{event_type: string, event: {metadata: {path: string}}}} message */
function handle({ event_type: type, event }) {
  if (type === "reset") invalidate(true);
  if (!scope || !type.startsWith("kv")) return;
  const { mount, isVersioned } = scope.folder;
  const path = event.metadata.path.slice(mount.length);
  invalidate(scope.secret?.name === (isVersioned ? path.slice(path.indexOf("/") + 1) : path));
}

/** Reads the view again. Events that arrive meanwhile cause one more read. */
async function invalidate(/** @type {boolean} */ withSecret) {
  stale.folder = true;
  stale.secret ||= withSecret;
  if (stale.isReading) return;
  stale.isReading = true;
  while (stale.folder && stream.prefix && scope) {
    const reading = scope.reread(stale.secret);
    stale.folder = stale.secret = false;
    stale.problem = await reading.then(() => "", reason);
    if (stale.problem) stale.folder = stale.secret = true;
    render();
    await sleep(stale.problem ? 5 * PAUSE_MS : PAUSE_MS);
  }
  stale.isReading = false;
}
