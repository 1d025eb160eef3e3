// Converts keys and values to text and back, without loss.

/**
 * A string with one character for each byte. It sorts like the keys of the store.
 * @typedef {string} Bytes
 */
/** @typedef {"text" | "escaped" | "hex"} Notation */
/** @typedef {{ text: string, isEscape: boolean }} Piece */

/** Matches a run of valid UTF-8 (RFC 3629, section 4) as a group, or else one byte. */
const UTF8 =
  /((?:[^\x80-\xff]|[\xc2-\xdf][\x80-\xbf]|(?:\xe0[\xa0-\xbf]|[\xe1-\xec\xee\xef][\x80-\xbf]|\xed[\x80-\x9f])[\x80-\xbf]|(?:\xf0[\x90-\xbf]|[\xf1-\xf3][\x80-\xbf]|\xf4[\x80-\x8f])[\x80-\xbf]{2}){1,1024})|[^]/g;
/** Matches the characters that are invisible, look like a space, or change the direction of text. */
const HIDDEN_IN_KEY = /((?! )[\p{C}\p{Z}\p{DI}])/u;
/** The same, but for line breaks, tabs, and the joiners of scripts and emoji. */
const HIDDEN_IN_VALUE = /((?![ \n\t]|\u200c|\u200d|\ufe0f)[\p{C}\p{Z}\p{DI}])/u;

const ESCAPES = new Map([["\n", "\\n"], ["\r", "\\r"], ["\t", "\\t"], ["\\", "\\\\"]]);
const UNESCAPES = new Map([...ESCAPES].map(([byte, escape]) => [escape, byte]));

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** @param {Bytes} bytes */
export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) array[at] = bytes.charCodeAt(at);
  return array;
}

/**
 * Encodes text as UTF-8.
 * @param {string} text
 * @returns {Bytes}
 */
export function utf8(text) {
  if (!text.isWellFormed()) throw new SyntaxError("the text contains an unpaired surrogate; remove it");
  return text.replace(/[^]{1,1024}/gu, (run) => String.fromCharCode(...encoder.encode(run)));
}

/** @param {Bytes} byte */
const hexByte = (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0");
/** @param {string} digits */
const fromHex = (digits) => String.fromCharCode(parseInt(digits, 16));

/**
 * Divides bytes into visible text and the escapes of all other bytes.
 * @param {Bytes} bytes
 * @param {RegExp} hidden
 * @param {boolean} doublesBackslashes
 */
function pieces(bytes, hidden, doublesBackslashes) {
  /** @type {Piece[]} */
  const all = [];
  /** @type {(text: string, isEscape: boolean) => void} */
  const add = (text, isEscape) => {
    const last = all.at(-1);
    if (last?.isEscape === isEscape) last.text += text;
    else if (text) all.push({ text, isEscape });
  };
  /** @param {Bytes} run */
  const escape = (run) => add(run.replace(/[^]/g, (it) => ESCAPES.get(it) ?? `\\x${hexByte(it)}`), true);
  for (const [run, valid] of bytes.matchAll(UTF8)) {
    if (!valid) {
      escape(run);
      continue;
    }
    const text = /[\x80-\xff]/.test(run) ? decoder.decode(toArray(run)) : run;
    text.split(hidden).forEach((part, at) => {
      if (at % 2) escape(utf8(part));
      else add(doublesBackslashes ? part.replaceAll("\\", "\\\\") : part, false);
    });
  }
  return all;
}

/**
 * Returns a key on one line, in the escaped notation. Spaces at its ends are escaped too.
 * @param {Bytes} key
 * @returns {Piece[]}
 */
export function keyPieces(key) {
  const [, before = "", middle = "", after = ""] = /^( ?)([^]*?)( ?)$/.exec(key) ?? [];
  /** @param {string} space */
  const edge = (space) => (space ? [{ text: "\\x20", isEscape: true }] : []);
  return [...edge(before), ...pieces(middle, HIDDEN_IN_KEY, true), ...edge(after)];
}

/** @param {Bytes} key */
export const keyText = (key) => keyPieces(key).map((piece) => piece.text).join("");

/**
 * Escapes the invisible characters of a name or a message.
 * @param {string} text
 */
export const visible = (text) => text.toWellFormed().replace(new RegExp(HIDDEN_IN_KEY, "gu"), (it) => keyText(utf8(it)));

/**
 * Returns a value for display.
 * @param {Bytes} value
 * @param {Notation} notation
 * @returns {Piece[]}
 */
export function valuePieces(value, notation) {
  if (notation === "hex") return [{ text: write(value, "hex"), isEscape: false }];
  return pieces(value, HIDDEN_IN_VALUE, notation === "escaped");
}

/**
 * Returns whether a value has line breaks, and all of them are CRLF.
 * @param {Bytes} value
 */
export const isCrlf = (value) => value.includes("\r\n") && !/\r(?!\n)|(?<!\r)\n/.test(value);

/**
 * Returns a value with LF in place of CRLF, unless its line breaks are mixed.
 * @type {(value: Bytes) => Bytes}
 */
export const withLf = (value) => (isCrlf(value) ? value.replaceAll("\r\n", "\n") : value);

/**
 * Returns whether a value is UTF-8, and has none of the forbidden characters.
 * @type {(value: Bytes, forbidden: RegExp) => boolean}
 */
function isUtf8Without(value, forbidden) {
  try {
    return !forbidden.test(decoder.decode(toArray(value)));
  } catch {
    return false;
  }
}

/**
 * Returns whether a text area can edit the value without loss. It turns each line break into LF, and obeys bidirectional controls.
 * @param {Bytes} value
 */
export const isText = (value) => isUtf8Without(withLf(value), /(?![\n\t])[\p{Cc}\p{Bidi_Control}]/u);

/**
 * Returns the start of a value on one line, or `undefined` if it is binary.
 * @param {Bytes} start
 * @param {boolean} isCut  The value is longer, so its last character may be incomplete.
 */
export function previewPieces(start, isCut) {
  const whole = isCut ? start.replace(/[\xc2-\xf4][\x80-\xbf]{0,2}$/, "") : start;
  const line = whole.replace(/^\xef\xbb\xbf/, "").split(/[ \t\r\n]+/).filter(Boolean).join(" ");
  return isUtf8Without(line, /\p{Cc}/u) ? valuePieces(line, "text") : undefined;
}

/**
 * Returns the name for the download of a value: the last part of its key, in characters that any file system takes.
 * @type {(key: Bytes, value: Bytes) => string}
 */
export function fileName(key, value) {
  const last = new TextDecoder().decode(toArray(key.split("/").findLast(Boolean) ?? ""));
  const name = [...last.replace(/[^\p{L}\p{M}\p{N}.@+-]+/gu, "_")].slice(-60).join("") || "value";
  return name.includes(".") || isText(value) ? name : `${name}.bin`;
}

/**
 * Returns a value for editing. `read` reverses it.
 * @param {Bytes} value
 * @param {Notation} notation
 * @returns {string}
 */
export function write(value, notation) {
  if (notation === "hex") {
    return value.replace(/[^]/g, (byte, at) => hexByte(byte) + (at % 16 === 15 ? "\n" : " ")).trimEnd();
  }
  if (notation === "escaped") return valuePieces(value, notation).map((piece) => piece.text).join("");
  if (!isText(value)) throw new SyntaxError("the value contains control characters or mixed line endings, or is not UTF-8; edit it as Escaped or Hex");
  return decoder.decode(toArray(withLf(value)));
}

/**
 * Parses a key or a value. Throws a `SyntaxError` if it is malformed.
 * @param {string} text
 * @param {Notation} notation
 * @param {boolean} hadCrlf  The text was written from a value with CRLF.
 * @returns {Bytes}
 */
export function read(text, notation, hadCrlf = false) {
  if (notation === "text") return utf8(hadCrlf ? text.replaceAll("\n", "\r\n") : text);
  if (notation === "hex") {
    if (text.split(/\s+/).some((word) => word.length % 2 || /[^\da-f]/i.test(word))) {
      throw new SyntaxError("the text is not valid hex; enter two digits for each byte");
    }
    return text.replace(/\s+/g, "").replace(/../g, fromHex);
  }
  return utf8(text).replace(/\\(?:x([\da-fA-F]{2})|[^]?)/g, (escape, digits) => {
    const byte = digits ? fromHex(digits) : UNESCAPES.get(escape);
    if (byte === undefined) throw new SyntaxError("unknown escape sequence; enter \\\\ for a backslash, or \\xNN for any byte");
    return byte;
  });
}

/**
 * Indents a JSON object or array. Returns `undefined` for other values. Numbers keep their digits.
 * @param {Bytes} value
 * @returns {Bytes | undefined}
 */
export function indentJson(value) {
  try {
    if (typeof JSON.parse(value) !== "object") return undefined;
  } catch {
    return undefined;
  }
  let depth = 0;
  const newLine = () => "\n" + "  ".repeat(Math.min(depth, 32));
  return value.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return depth++, token + newLine();
    if (token === "}" || token === "]") return depth--, newLine() + token;
    if (token === ",") return token + newLine();
    return token === ":" ? ": " : token.trim();
  });
}

/**
 * Returns the parser's error if a changed value is meant as JSON and is none. The key's name, the
 * former value, or the first character tells that. A first line such as `[server]` is INI or TOML.
 * @type {(key: Bytes, value: Bytes, former: Bytes) => unknown}
 */
export function jsonFault(key, value, former) {
  /** @param {Bytes} bytes */
  const faultOf = (bytes) => {
    try {
      return void JSON.parse(new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(toArray(bytes)));
    } catch (error) {
      return error;
    }
  };
  const start = /^\s*[{[]/;
  const looksLikeJson = start.test(value) && isText(value) && !/^\s*\[\[?[a-z][\w. "-]*\]\]?\r?\n/i.test(value);
  const isMeant = looksLikeJson || key.endsWith(".json") || (start.test(former) && !faultOf(former));
  return isMeant && value !== former ? faultOf(value) : undefined;
}
