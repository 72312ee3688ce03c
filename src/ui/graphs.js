// Graphs of this node's metrics. The server keeps no history, so the web UI collects its own.

/** @import { Point } from "./chart.js" */
import { readText } from "./api.js";
import { draw } from "./chart.js";
import { byId, setText, show } from "./dom.js";
import { entries } from "./format.js";
import { Poll } from "./poll.js";
import { may } from "./state.js";
import { isInView } from "./views.js";

/** @typedef {"requests" | "writes" | "median" | "p99" | "lag" | "isActive"} Measure */
/** @typedef {{time: number} & Record<Measure, number>} Sample */

const HISTORY_MS = 300_000;
/** Samples further apart are not connected: the tab was hidden, or the node was down. */
const GAP_MS = 15_000;

/** @type {Poll<Sample[]>} */
const history = new Poll(load, () => (isInView("activity") ? 2000 : 10_000));

export function render() {
  show("graphs", may("read", "sys/metrics") && isInView("activity") && !history.isDenied);
  const note = history.note("the metrics") || "Measured on this node, including the web UI's requests.";
  setText(byId("graphs-note"), note);
  const rates = (/** @type {number} */ value) => `${rounded(value)}/s`;
  draw("graph-requests", [["requests", rate("requests")], ["Raft writes", rate("writes")]], rates);
  const times = (/** @type {number} */ value) => `${rounded(value)} ms`;
  draw("graph-latency", [["median", gauge("median")], ["p99", gauge("p99")]], times);
  const subject = history.reading.value?.at(-1)?.isActive ? "slowest follower" : "behind the leader";
  draw("graph-lag", [[subject, gauge("lag")]], entries);
}

/** @returns {Promise<Sample[] | undefined>} */
async function load() {
  if (!may("read", "sys/metrics")) return undefined;
  const lines = (await readText("sys/metrics?format=prometheus")).split("\n");
  /** The largest value of the series that start with one of these prefixes, or NaN. */
  const largest = (/** @type {string[]} */ ...prefixes) => {
    const found = lines.filter((line) => prefixes.some((prefix) => line.startsWith(prefix)));
    return found.length > 0 ? Math.max(...found.map((line) => Number(line.split(" ").at(-1)))) : NaN;
  };
  const sample = {
    time: Date.now(),
    requests: largest("vault_core_handle_request_count"),
    writes: largest("vault_raft_apply"),
    median: largest('vault_core_handle_request{quantile="0.5"'),
    p99: largest('vault_core_handle_request{quantile="0.99"'),
    lag: largest("holdfast_standby_lag_entries", "vault_raft_storage_follower_applied_index_delta"),
    isActive: largest("vault_core_active"),
  };
  // A rate over the instant between two forced polls would be a spike.
  const isKept = (/** @type {Sample} */ { time }) =>
    sample.time - HISTORY_MS < time && time < sample.time - 1000;
  return [...(history.reading.value ?? []).filter(isKept), sample];
}

/** @param {Measure} measure */
function gauge(measure) {
  return line((sample) => sample[measure]);
}

/** A counter's increase per second. The counter starts again when the node restarts. */
function rate(/** @type {Measure} */ counter) {
  return line((sample, previous) => {
    if (!previous || sample[counter] < previous[counter]) return NaN;
    return (1000 * (sample[counter] - previous[counter])) / (sample.time - previous.time);
  });
}

/** @param {(sample: Sample, previous?: Sample) => number} valueOf @returns {Point[]} */
function line(valueOf) {
  return (history.reading.value ?? []).flatMap((sample, index, all) => {
    const isConnected = index > 0 && sample.time - all[index - 1].time < GAP_MS;
    /** @type {Point} */
    const point = [sample.time, valueOf(sample, isConnected ? all[index - 1] : undefined)];
    return isConnected ? [point] : [[sample.time, NaN], point];
  });
}

/** @param {number} value */
function rounded(value) {
  return value.toLocaleString("en-US", { maximumSignificantDigits: value < 10 ? 2 : 3 });
}
