// Parsing the JSON of secrets without losing a digit or a key.

/** Keeps each number as its digits, which `JSON.stringify` reproduces. A double would round it. */
export function parseExactly(/** @type {string} */ text) {
  const { parse, rawJSON } = /** @type {any} */ (JSON);
  if (!rawJSON) throw new Error("this browser would round large numbers in secrets; use a newer one");
  /** @type {(key: string, value: unknown, context: {source: string}) => unknown} */
  const keep = (_, value, { source }) => (typeof value === "number" ? rawJSON(source) : value);
  return parse(text, keep);
}

/** Parses what the user typed. The error never quotes it, as the browser's own would. */
export function parseTyped(/** @type {string} */ text, /** @type {string} */ subject) {
  let value;
  try {
    value = parseExactly(text);
  } catch (error) {
    const position = /line \d+ column \d+/.exec(String(error));
    throw new Error(`invalid JSON in ${subject}${position ? ` at ${position}` : ""}`, { cause: error });
  }
  const isLossy = countKeys(text) !== countKeys(JSON.stringify(value));
  if (isLossy) throw new Error(`a key appears twice in ${subject}`);
  return value;
}

/** JSON with sorted keys, so that equal data gives equal text. */
export function canonical(/** @type {unknown} */ data) {
  return JSON.stringify(data, (_, value) => {
    // A raw number has no prototype.
    if (!(value instanceof Object) || Array.isArray(value)) return value;
    return Object.fromEntries(Object.keys(value).sort().map((key) => [key, value[key]]));
  });
}

/** @param {string} json */
function countKeys(json) {
  return (json.match(/"(?:[^"\\]|\\.)*"\s*:?/g) ?? []).filter((it) => it.endsWith(":")).length;
}
