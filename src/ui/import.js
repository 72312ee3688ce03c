// Importing a `.env` file into the editor. Nothing is written until the user saves.

import { parse } from "./dotenv.js";
import { byId, create, input } from "./dom.js";
import * as fields from "./fields.js";
import { count, describe } from "./format.js";

const FILE_BYTES_MAX = 1 << 20;
const LINES_SHOWN_MAX = 20;

const chooser = input("import-file");
/** Counts resets, so that a file that is read late cannot enter another secret's draft. */
let round = 0;

export function reset() {
  round++;
  chooser.value = "";
  byId("import-report").replaceChildren();
}

byId("import-open").addEventListener("click", () => chooser.click());

chooser.addEventListener("change", async () => {
  const file = chooser.files?.[0];
  if (!file) return;
  reset();
  const started = round;
  const refusal = `Nothing was imported from ${file.name}.`;
  try {
    if (file.size > FILE_BYTES_MAX) throw new Error("the file is larger than 1 MiB");
    const { values, notes, errors, comments } = parse(await file.arrayBuffer());
    if (started !== round) return;
    if (errors.length > 0) {
      const rest = errors.splice(LINES_SHOWN_MAX).length;
      return report("bad", refusal, rest ? [...errors, `There are ${count(rest, "more error")}.`] : errors);
    }
    if (values.size === 0) throw new Error("the file has no KEY=value line");
    const replaced = fields.merge(values);
    if (replaced.length > 0) notes.unshift(`The file replaces the value of ${replaced.join(", ")}.`);
    const skipped = comments > 0 ? ` and skipped ${count(comments, "comment line")}` : "";
    const summary = `Read ${count(values.size, "key")} from ${file.name}${skipped}. Save to store them.`;
    report(notes.length > 0 ? "warn" : "good", summary, notes);
  } catch (error) {
    if (started === round) report("bad", refusal, [describe(error)]);
  }
});

/** @param {string} tone @param {string} summary @param {string[]} details */
function report(tone, summary, details) {
  const list = create("ul", "scrolls", ...details.map((it) => create("li", "", it)));
  byId("import-report").replaceChildren(create("div", `alert ${tone}`, create("p", "", summary), list));
}
