// Snapshot schedules, and the recoverable window of the continuous one.

/** @import { Fact } from "./dom.js" */
/** @import { Schedule } from "./types.js" */
import { encodePath, except, read } from "./api.js";
import { byId, create, setChildren, setFacts, setText, show } from "./dom.js";
import { count, dateTime } from "./format.js";
import { Poll } from "./poll.js";
import { offersSchedules } from "./state.js";
import { isInView } from "./views.js";

const ROOT = "sys/storage/raft/snapshot-auto";

/** @type {Poll<{name: string, status?: Schedule}[]>} */
const schedules = new Poll(load, () => 3000);

export function render() {
  show("schedules", isWanted() && !schedules.isDenied);
  const { value = [] } = schedules.reading;
  const none = value.length > 0 ? "" : "No snapshots are scheduled.";
  setText(byId("schedules-note"), schedules.note("the schedules") || none);
  setChildren(byId("schedules-list"), value.flatMap(({ name, status }) => [
    create("h3", "", name),
    status ? setFacts(create("dl", "facts"), facts(status)) : create("p", "muted", "Permission denied."),
  ]));
}

/** The ranges of time that can be restored, oldest first. */
export function windows() {
  return (schedules.reading.value ?? []).flatMap(({ status }) => status?.continuous?.windows ?? []);
}

function isWanted() {
  return offersSchedules() && isInView("backups");
}

async function load() {
  if (!isWanted()) return undefined;
  /** @type {string[]} */
  const names = (await read(`${ROOT}/config?list=true`).catch(except(404)))?.keys ?? [];
  return Promise.all(names.map(async (name) => {
    return { name, status: await read(`${ROOT}/status/${encodePath(name)}`).catch(except(403)) };
  }));
}

/** @param {Schedule} status */
function facts(status) {
  const { snapshot_start: last, next_snapshot_start: next, continuous } = status;
  const error = status.last_snapshot_error;
  const missing = status.missing_snapshots?.length ?? 0;
  /** @type {Fact[]} */
  const facts = [
    last ? ["Last snapshot", dateTime(last)] : ["Last snapshot", "None yet", "warn"],
    ["Stored at", status.snapshot_url ?? ""],
    ["Next snapshot", next ? dateTime(next) : ""],
    ["Retained", count(status.snapshots?.length ?? 0, "snapshot")],
    ["Missing", missing > 0 ? count(missing, "snapshot") : "", "bad"],
    ["Destination", status.destination_error ?? "", "bad"],
    [count(status.consecutive_errors, "failure"), error || status.retention_error || "", "bad"],
    ...(continuous ? continuousFacts(continuous) : []),
  ];
  return facts.filter(([, value]) => value !== "");
}

/** @param {NonNullable<Schedule["continuous"]>} status @returns {Fact[]} */
function continuousFacts({ windows, gaps, error }) {
  /** @type {Fact[]} */
  const ranges = [...windows, ...gaps]
    .toSorted((a, b) => Date.parse(a.start) - Date.parse(b.start))
    .map((range) => {
      const text = `${dateTime(range.start)} to ${range.end ? dateTime(range.end) : "now"}`;
      return "reason" in range ? ["Gap", `${text}: ${range.reason}`, "warn"] : ["Recoverable", text, "good"];
    });
  return [...ranges, ["Archiving error", error, "bad"]];
}
