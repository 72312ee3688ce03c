// Parses a `.env` file. The format has no specification and its readers disagree, so every line
// is either imported as written, imported with a note on how it was read, or an error.
// Neither notes nor errors quote a value.

/**
 * @typedef {object} Parsed
 * @property {Map<string, string>} values
 * @property {string[]} notes
 * @property {string[]} errors If there is one, the values must not be used.
 * @property {number} comments How many lines are comments.
 */

/** @typedef {{value: string, notes: string[], lineCount: number}} Value */

const ASSIGNMENT = /^\s*(?:export\s+)?([\p{L}\p{N}_][\p{L}\p{M}\p{N}_.-]*)\s*=(.*)$/su;
/** @type {Record<string, string>} */
const ESCAPES = { n: "\n", r: "\r", t: "\t", '"': '"', "\\": "\\", $: "$" };
const LITERAL_DOLLAR = 'keeps its "$" as text; variables are not expanded';

/** @param {ArrayBuffer} bytes @returns {Parsed} */
export function parse(bytes) {
  /** @type {Parsed} */
  const parsed = { values: new Map(), notes: [], errors: [], comments: 0 };
  const lines = decode(bytes).split(/\r\n|\r|\n/);
  /** @type {Map<string, number>} */
  const seen = new Map();
  for (let index = 0; index < lines.length; index++) {
    const number = index + 1;
    if (lines[index].trim() === "") continue;
    if (lines[index].trim().startsWith("#")) {
      parsed.comments++;
      continue;
    }
    const [, key, rest] = ASSIGNMENT.exec(lines[index]) ?? [];
    if (!key) {
      parsed.errors.push(`Line ${number} is not KEY=value. Quote a value that has several lines.`);
      continue;
    }
    try {
      const isQuoted = /^\s*["'`]/.test(rest);
      const read = isQuoted ? quoted([rest.trimStart(), ...lines.slice(number)]) : unquoted(rest);
      index += read.lineCount - 1;
      if (seen.has(key)) throw new Error(`is already set on line ${seen.get(key)}; remove one of them`);
      seen.set(key, number);
      parsed.values.set(key, read.value);
      parsed.notes.push(...read.notes.map((note) => `Line ${number}: ${key} ${note}.`));
    } catch (error) {
      parsed.errors.push(`Line ${number}: ${key} ${/** @type {Error} */ (error).message}.`);
      // The lines after a stray quote may be parts of a value, which must not be shown as keys.
      if (error instanceof SyntaxError) break;
    }
  }
  return parsed;
}

/** The decoder drops a byte order mark. */
function decode(/** @type {ArrayBuffer} */ bytes) {
  const refusal = "the file is not UTF-8 text; save it as UTF-8";
  let text;
  try {
    text = new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch (error) {
    throw new Error(refusal, { cause: error });
  }
  if (text.includes("\0")) throw new Error(refusal);
  return text;
}

/** @param {string} text What follows the equals sign. @returns {Value} */
function unquoted(text) {
  const comment = text.search(/[ \t]#/);
  const kept = comment < 0 ? text : text.slice(0, comment);
  const value = kept.replace(/^[ \t]+|[ \t]+$/g, "");
  const notes = [
    comment >= 0 && 'ends before " #", which starts a comment; quote the value to keep that part',
    comment < 0 && value !== text && "loses the spaces around its value; quote the value to keep them",
    /\$[\w{(]/.test(value) && LITERAL_DOLLAR,
    value.endsWith("\\") && "keeps its final backslash, and does not continue on the next line",
    /^[“”‘’„]/.test(value) && "keeps its typographic quotes as part of the value",
    value !== value.trim() && "keeps an invisible character, such as a no-break space, at one end",
  ];
  return { value, notes: notes.filter((it) => it !== false), lineCount: 1 };
}

/** @param {string[]} lines From the opening quote to the end of the file. @returns {Value} */
function quoted(lines) {
  const text = lines.join("\n");
  const [quote] = text;
  let end = 1;
  while (end < text.length && text[end] !== quote) end += quote === '"' && text[end] === "\\" ? 2 : 1;
  if (end >= text.length) throw new SyntaxError(`has no closing ${quote}`);
  const [raw, [after]] = [text.slice(1, end), text.slice(end + 1).split("\n", 1)];
  if (!/^(\s*|\s+#.*)$/s.test(after)) {
    throw new SyntaxError(`has text after its closing ${quote}; check that its quotes are balanced`);
  }
  const value = quote === '"' ? raw.replace(/\\([nrt"\\$])/g, (_, letter) => ESCAPES[letter]) : raw;
  const lineCount = raw.split("\n").length;
  const notes = [
    lineCount > 1 && `takes ${lineCount} lines, which are joined with line feeds`,
    value !== raw && "has escapes such as \\n, which were decoded; use single quotes to keep them",
    quote === '"' && /(^|[^\\])\$[\w{(]/.test(raw) && LITERAL_DOLLAR,
    quote === "`" && "loses its backticks, which are read as quotes",
  ];
  return { value, notes: notes.filter((it) => it !== false), lineCount };
}
