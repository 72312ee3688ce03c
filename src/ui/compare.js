// Comparing two versions of a secret. It names the keys that differ, and shows a value only on request.

/** @import { Place, Secret } from "./kv.js" */
import { byId, create, createButton, createRow, input, MASK, onSubmit, setText, show } from "./dom.js";
import { count } from "./format.js";
import { canonical } from "./json.js";
import { load } from "./kv.js";

const [from, to] = [input("compare-from"), input("compare-to")];

/** @type {Place | undefined} */
let place;
/** Counts requests, so that a late response cannot outlive its secret or the token. */
let round = 0;

/** Offers the versions of the secret that the view shows. A live update keeps the choice. */
export function offer(/** @type {Secret | undefined} */ secret) {
  const numbers = secret && !secret.isDenied ? secret.versions.map((it) => String(it.version)) : [];
  const isSame = secret?.place === place && !byId("compare-result").hidden;
  if (!isSame) clear();
  place = secret?.place;
  show("compare", numbers.length > 1);
  const shown = String(secret?.version);
  const defaults = [shown === numbers[0] ? numbers[1] : shown, numbers[0]];
  [from, to].forEach((select, side) => {
    const chosen = isSame && numbers.includes(select.value) ? select.value : defaults[side];
    select.replaceChildren(...numbers.map((it) => new Option(`Version ${it}`, it, false, it === chosen)));
  });
}

export function clear() {
  round++;
  byId("compare-rows").replaceChildren();
  setText(byId("compare-summary"), "");
  setText(byId("compare-error"), "");
  show("compare-result", false);
}

byId("compare-form").addEventListener("change", clear);

onSubmit("compare-form", async () => {
  clear();
  const [started, at, versions] = [round, place, [Number(from.value), Number(to.value)]];
  if (!at) return;
  const secrets = await Promise.all(versions.map((version) => load(at, version)));
  if (started !== round) return;
  const [older, newer] = secrets.map(({ data, isDenied, version }) => {
    if (isDenied) throw new Error(`the token may not read version ${version}`);
    if (!data) throw new Error(`version ${version} is deleted, destroyed or no longer kept`);
    return new Map(Object.entries(data));
  });
  const keys = [...new Set([...older.keys(), ...newer.keys()])].sort();
  const differing = keys.filter((key) => canonical(older.get(key)) !== canonical(newer.get(key)));
  const verb = differing.length === 1 ? "differs" : "differ";
  const summary = `${differing.length} of ${count(keys.length, "key")} ${verb}.`;
  setText(byId("compare-summary"), differing.length > 0 ? summary : "These versions have the same data.");
  setText(byId("compare-older"), `Version ${versions[0]}`);
  setText(byId("compare-newer"), `Version ${versions[1]}`);
  byId("compare-rows").append(...differing.map((key) => keyRow(key, [older.get(key), newer.get(key)])));
  show("compare-result", differing.length > 0);
});

/** @param {string} key @param {unknown[]} values Undefined where a version lacks the key. */
function keyRow(key, values) {
  // As plain text, 1 and "1" would look the same, and so would values that differ in white space.
  const isPlain = values
    .every((it) => it === undefined || (typeof it === "string" && !/^$|^\s|\s$|\r/.test(it)));
  const cells = values.map(() => create("code", ""));
  let isShown = false;
  const draw = () => {
    values.forEach((value, side) => {
      const text = isPlain ? String(value) : JSON.stringify(value, null, 2);
      setText(cells[side], value === undefined ? "" : isShown ? text : MASK);
    });
    setText(toggle, isShown ? "Hide" : "Show");
    toggle.ariaLabel = `${toggle.textContent} both: ${key}`;
  };
  const toggle = createButton("", () => {
    isShown = !isShown;
    draw();
  });
  draw();
  let badge = create("span", "badge warn", "changed");
  if (values[0] === undefined) badge = create("span", "badge good", "added");
  if (values[1] === undefined) badge = create("span", "badge bad", "removed");
  return createRow(create("span", "", key, " ", badge), ...cells, toggle);
}
