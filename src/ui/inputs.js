// Inputs for the declared fields of a request. They report only what the user has changed, so a
// save cannot reset a field that they do not show or that the server does not return.

/** @import { Field, Fields } from "./schema.js" */
import { create } from "./dom.js";
import { parseTyped } from "./json.js";

/** @typedef {Record<string, unknown>} Values */
/** @typedef {{label: HTMLElement, isChanged: () => boolean, value: () => unknown}} Input */

/** The descriptions of fields that exist only for older clients. */
const OBSOLETE = /^(The older name of|Ignored:|Deprecated|Only for custom-secret-id)/;
const PLAIN = { autocomplete: "off", autocapitalize: "off", spellcheck: false };

/**
 * @param {Fields} fields
 * @param {Values} stored
 * @param {{first?: string[], omit?: string[]}} layout Fields other than `first` are folded away.
 */
export function createInputs(fields, stored, { first = [], omit = [] }) {
  const names = Object.keys(fields)
    .filter((name) => !omit.includes(name) && !OBSOLETE.test(fields[name].description ?? ""));
  const inputs = new Map(names.map((name) => [name, createInput(name, fields[name], stored[name])]));
  const labels = (/** @type {string[]} */ some) => some.flatMap((name) => inputs.get(name)?.label ?? []);
  const rest = labels(names.filter((name) => !first.includes(name)));
  const more = create("details", "", create("summary", "", "More settings"), create("fieldset", "", ...rest));
  more.hidden = rest.length === 0;
  const changed = () => [...inputs].filter(([, input]) => input.isChanged());
  return {
    elements: [...labels(first), more],
    isChanged: () => changed().length > 0,
    /** Throws if an input is invalid. @returns {Values} */
    changes: () => Object.fromEntries(changed().map(([name, input]) => [name, input.value()])),
  };
}

/** A text input that is no declared field, such as a name in the path. */
export function createText(/** @type {string} */ title, /** @type {string} */ name, hint = "") {
  const input = Object.assign(create("input", ""), PLAIN, { name, required: true });
  return { input, label: create("label", "", title, input, create("small", "", hint)) };
}

/** @param {string} name @param {Field} field @param {unknown} stored @returns {Input} */
function createInput(name, field, stored) {
  const title = create("code", "", name);
  const hint = create("small", "", `${field.description ?? ""} ${HINTS[field.type ?? "duration"] ?? ""}`);
  if (field.type === "boolean") {
    const checked = (stored ?? field.default) === true;
    const box = Object.assign(create("input", ""), { name, type: "checkbox", checked });
    const label = create("label", "check", box, create("span", "", title, hint));
    return { label, isChanged: () => box.checked !== checked, value: () => box.checked };
  }
  const isLong = field.type === "array" || field.type === "object";
  const input = Object.assign(create(isLong ? "textarea" : "input", ""), PLAIN, { name });
  if (/^password/.test(name)) Object.assign(input, { type: "password", autocomplete: "new-password" });
  input.value = format(field, stored ?? field.default);
  const original = input.value;
  return {
    label: create("label", "", title, input, hint),
    isChanged: () => input.value !== original,
    value: () => parse(name, field, input.value, original),
  };
}

/** @type {Record<string, string>} */
const HINTS = {
  array: "One on each line, or separated by commas.",
  duration: "Such as 90s, 30m or 12h.",
  object: "A JSON object.",
};

/** @param {Field} field @param {unknown} value */
function format({ type }, value) {
  if (value === undefined || value === null) return "";
  if (Array.isArray(value)) return value.join("\n");
  if (typeof value === "object") return JSON.stringify(value, null, 2);
  if (type || typeof value !== "number") return String(value);
  if (value === 0) return "";
  if (value % 3600 === 0) return `${value / 3600}h`;
  return value % 60 === 0 ? `${value / 60}m` : `${value}s`;
}

/**
 * An emptied input gives the type's zero, which clears the field.
 * @param {string} name
 * @param {Field} field
 * @param {string} text
 * @param {string} original What the input held at first.
 */
function parse(name, { type }, text, original) {
  const trimmed = text.trim();
  switch (type) {
    case "array":
      // A stored item may itself contain a comma.
      return text.split("\n")
        .flatMap((line) => (original.split("\n").includes(line) ? line : line.split(",")))
        .map((it) => it.trim()).filter(Boolean);
    case "object":
      if (trimmed && !trimmed.startsWith("{")) throw new Error(`${name} must be a JSON object`);
      return parseTyped(trimmed || "{}", name);
    case "integer":
      if (!/^(-?\d{1,15})?$/.test(trimmed)) throw new Error(`${name} must be an integer`);
      return Number(trimmed);
    case "string":
      return text;
    default:
      return trimmed || 0;
  }
}
