// Numbers, durations, addresses and errors as text.

/** @param {number} value */
export function number(value) {
  return value.toLocaleString("en-US");
}

/** @param {number} value @param {string} singular @param {string} [plural] */
export function count(value, singular, plural = `${singular}s`) {
  return `${number(value)} ${value === 1 ? singular : plural}`;
}

/** @param {number} value */
export function entries(value) {
  return count(value, "entry", "entries");
}

/** @param {number} value */
export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(value || 1) / 10), units.length - 1);
  return `${(value / 1024 ** power).toFixed(power ? 1 : 0)} ${units[power]}`;
}

/** Shortens a Go duration such as `1m4.706s` to `1m4s`. */
export function duration(/** @type {string} */ text) {
  return /^0s$|[mµn]s$/.test(text) ? "< 1s" : text.replace(/\.\d+/, "");
}

/** Local time as `2026-03-01 12:00:00`, which a `datetime-local` field accepts. */
export function wallClock(/** @type {string | number | Date} */ time) {
  return new Date(time).toLocaleString("sv-SE");
}

/** Local time as `2026-03-01 12:00:00 GMT+1`. */
export function dateTime(/** @type {string | number | Date} */ time) {
  const zone = new Date(time).toLocaleTimeString("en", { timeZoneName: "shortOffset" }).split(" ").at(-1);
  return `${wallClock(time)} ${zone?.replace(/^GMT(\+0)?$/, "UTC")}`;
}

/** The browser's time zone, such as `Europe/Paris`. */
export function timeZone() {
  return new Intl.DateTimeFormat().resolvedOptions().timeZone;
}

/** The distance from now, such as `in 5 minutes`. */
export function distance(/** @type {string | number | Date} */ time) {
  const seconds = (new Date(time).getTime() - Date.now()) / 1000;
  const units = /** @type {const} */ ([["day", 86_400], ["hour", 3600], ["minute", 60]]);
  const [unit, length] = units.find(([, length]) => Math.abs(seconds) >= 2 * length) ?? ["second", 1];
  return new Intl.RelativeTimeFormat("en").format(Math.trunc(seconds / length), unit);
}

/** Local time with its distance from now. */
export function moment(/** @type {string | Date} */ time) {
  return `${dateTime(time)} (${distance(time).replaceAll(" ", "\u00a0")})`;
}

/** @param {string} url */
export function withoutScheme(url) {
  return url.replace(/^\w+:\/\//, "");
}

/** @param {unknown} error */
export function reason(error) {
  return (error instanceof Error ? error.message : String(error)).replace(/\.$/, "");
}

/** An error as a sentence. */
export function describe(/** @type {unknown} */ error) {
  const text = reason(error);
  return `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
}
