// The Raft events that this node has seen.

/** @import { RaftEvent } from "./types.js" */
/** @import { Tone } from "./dom.js" */
import { read } from "./api.js";
import { byId, create, setChildren, setText, show } from "./dom.js";
import { dateTime } from "./format.js";
import { Poll } from "./poll.js";
import { isClustered, may } from "./state.js";
import { isInView } from "./views.js";

const PATH = "sys/storage/raft/events";

/** @type {Record<string, Tone>} */
const TONES = { join: "good", removal: "bad", restore: "warn", repair: "warn" };

/** @type {Poll<{events: RaftEvent[]}>} */
const timeline = new Poll(async () => (isWanted() ? read(PATH) : undefined), () => 3000);

export function render() {
  show("timeline", isWanted() && !timeline.isDenied);
  const events = timeline.reading.value?.events ?? [];
  const note = timeline.note("the events") || "What this node has seen since it started, newest first.";
  setText(byId("timeline-note"), note);
  setChildren(byId("timeline-events"), events.toReversed().map(item));
}

function isWanted() {
  return isClustered() && may("read", PATH) && isInView("cluster");
}

/** @param {RaftEvent} event */
function item({ time, kind, message }) {
  const badge = create("span", `badge ${TONES[kind] ?? ""}`, kind);
  return create("li", "", create("time", "muted", dateTime(time)), badge, create("span", "", message));
}
