// Storage and tokens by mount.

/** @import { Usage } from "./types.js" */
import { read } from "./api.js";
import { byId, create, createRow, setChildren, setText, show } from "./dom.js";
import { bytes, dateTime, number } from "./format.js";
import { Poll } from "./poll.js";
import { offersUsage } from "./state.js";
import { isInView } from "./views.js";

/** @type {Poll<Usage>} */
const usage = new Poll(async () => (isWanted() ? read("sys/storage/raft/usage") : undefined), () => 30_000);

export function render() {
  for (const id of ["storage", "tokens"]) show(id, isWanted() && !usage.isDenied);
  const { value } = usage.reading;
  const [mounts, tokens] = [value?.mounts ?? [], value?.tokens ?? []];
  const note = usage.note("the usage");
  const time = value?.measured_at && `Measured at ${dateTime(value.measured_at)}.`;
  setText(byId("storage-note"), note || time || "Storage is not measured in HA-only mode.");
  const omitted = tokens.length > 0 ? "Batch tokens are not counted." : "No token has a lease.";
  setText(byId("tokens-note"), note || omitted);

  show("storage-table", mounts.length > 0);
  setChildren(byId("storage-rows"), mounts.map((it) =>
    createRow(it.mount, number(it.entries), bytes(it.bytes), bar(it.bytes / mounts[0].bytes))));
  show("tokens-table", tokens.length > 0);
  setChildren(byId("tokens-rows"), tokens.map((it) =>
    createRow(it.mount, it.role || "–", number(it.count), bar(it.count / tokens[0].count))));
}

function isWanted() {
  return offersUsage() && isInView("activity");
}

/** @param {number} share Of the largest row, which the server lists first. */
function bar(share) {
  const element = create("div", "bar");
  element.style.width = `${100 * share}%`;
  return element;
}
