// The editor's inputs: a row with a masked value for each key, or on request the secret as JSON.

import { byId, create, createButton, input, setText, show } from "./dom.js";
import { describe } from "./format.js";
import { parseTyped } from "./json.js";

const whole = input("editor-text");

/** @type {Map<Element, () => [string, unknown][]>} Reads each row's entry. A blank new row has none. */
const rows = new Map();

/** Replaces the inputs with masked rows. */
export function fill(/** @type {Record<string, unknown>} */ data) {
  reset(false);
  for (const entry of Object.entries(data)) addRow(entry);
  if (rows.size === 0) addRow();
}

/** The secret as JSON. Throws if the inputs do not make one. */
export function text() {
  return JSON.stringify(read(), null, 2);
}

/** Adds keys to the inputs, and returns those that had another value. */
export function merge(/** @type {Map<string, string>} */ values) {
  const present = new Map(Object.entries(read()));
  fill(Object.fromEntries([...present, ...values]));
  return [...values.keys()].filter((key) => present.has(key) && present.get(key) !== values.get(key));
}

/** Masks the values that the user has revealed in rows. */
export function mask() {
  for (const row of rows.keys()) if (!row.querySelector(".masked")) row.querySelector("button")?.click();
}

export function focus() {
  (byId("editor-rows").querySelector("input") ?? whole).focus();
}

byId("editor-add").addEventListener("click", () => addRow().focus());

byId("editor-mode").addEventListener("click", () => {
  try {
    if (isWhole()) fill(read());
    else reset(true, text());
    focus();
  } catch (error) {
    setText(byId("editor-error"), describe(error));
  }
});

function isWhole() {
  return !byId("editor-whole").hidden;
}

function reset(/** @type {boolean} */ asWhole, json = "") {
  rows.clear();
  byId("editor-rows").replaceChildren();
  whole.value = json;
  show("editor-fields", !show("editor-whole", asWhole));
  setText(byId("editor-mode"), asWhole ? "Edit in masked fields" : "Show all as JSON");
  setText(byId("editor-error"), "");
}

/** @returns {Record<string, unknown>} */
function read() {
  if (isWhole()) {
    const data = parseTyped(whole.value, "the secret");
    if (!/^\s*\{/.test(whole.value)) throw new Error('a secret is a JSON object, such as {"key": "value"}');
    return data;
  }
  const entries = new Map();
  for (const [key, value] of [...rows.values()].flatMap((entryOf) => entryOf())) {
    if (entries.has(key)) throw new Error(`the key "${key}" appears twice`);
    entries.set(key, value);
  }
  return Object.fromEntries(entries);
}

/** Appends a row and returns its key's input. @param {[string, unknown]} [stored] */
function addRow(stored) {
  const [name, content] = stored ?? ["", ""];
  // A text area would turn a carriage return into a line feed, so such text is edited as a JSON string.
  const isText = typeof content === "string" && !content.includes("\r");
  const plain = { autocomplete: "off", autocapitalize: "off", spellcheck: false };
  const key = Object.assign(create("input", ""), plain, { value: name, ariaLabel: "Key" });
  // A password input would drop line breaks, and the browser would offer to store its value.
  const value = Object.assign(create("textarea", "masked"), plain, { ariaLabel: "Value" });
  if (!stored) [key.placeholder, value.placeholder] = ["key", "value"];
  value.value = isText ? content : JSON.stringify(content, null, 2);
  // The height gives away a stray line break, which the mask would hide.
  const fit = () => (value.rows = value.value.split("\n").length);
  value.addEventListener("input", fit);
  fit();
  const type = create("select", "", new Option("Text", "text"), new Option("JSON", "json"));
  Object.assign(type, { value: isText ? "text" : "json", ariaLabel: "Type" });
  const toggle = createButton("Show", () => {
    setText(toggle, value.classList.toggle("masked") ? "Show" : "Hide");
  });
  const row = create("div", "pair", key, value, type, toggle, createButton("Remove", () => {
    rows.delete(row);
    row.remove();
    byId("editor-add").focus();
  }));
  Object.assign(row, { role: "group", ariaLabel: stored ? name : "New key" });

  // An input drops a name's line breaks, so an untouched one stands for the stored name.
  const untouched = stored && key.value;
  rows.set(row, () => {
    if (key.value === "" && untouched !== "") {
      if (value.value === "") return [];
      throw new Error("a value has no key");
    }
    const parsed = type.value === "text" ? value.value : parseTyped(value.value, `"${key.value}"`);
    return [[key.value === untouched ? name : key.value, parsed]];
  });
  byId("editor-rows").append(row);
  return key;
}
