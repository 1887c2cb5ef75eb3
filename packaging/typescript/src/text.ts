/** Text for messages, and the limits of the broker's names. */

import { inspect } from "node:util";

import { NAME_CHARS_MAX, PUBLISHED_NAME_CHARS_MAX } from "./generated/constants.js";
import { BadRequest } from "./generated/errors.js";

const UNPRINTABLE = /[\p{C}\p{Z}](?<! )/u;
/** What the broker refuses in a name: control characters and lone surrogates. */
const CONTROL = /[\p{Cc}\p{Cs}]/gu;
const SHORT_ESCAPES: Record<string, string | undefined> = { "\t": "\\t", "\n": "\\n", "\r": "\\r" };
const WARNINGS_MAX = 1_000;
const warned = new Set<string>();

/** Show a value in an error message. */
export function show(value: unknown): string {
  return shorten(inspect(value, { depth: 1, breakLength: Infinity }), 80);
}

/** Cut the middle out of a text that has more than `length` characters. */
export function shorten(text: string, length: number): string {
  const half = Math.floor((length - 3) / 2);
  return text.length <= length ? text : `${text.slice(0, half)}...${text.slice(-half)}`;
}

/** Whether the text is printable, as Python defines that, and short enough for a name or key. */
export function fitsName(text: string): boolean {
  return isShortName(text) && !UNPRINTABLE.test(text);
}

export function checkPublishedName(name: unknown): string {
  const isText = typeof name === "string" && name && fitsName(name) && name.isWellFormed();
  if (isText && Array.from(name).length <= PUBLISHED_NAME_CHARS_MAX) return name;
  throw new BadRequest(
    `a published value's name is ${show(name)}; it must have 1 to ${PUBLISHED_NAME_CHARS_MAX} printable characters`,
  );
}

export function checkSignalName(name: unknown): string {
  if (typeof name === "string" && name && fitsName(name)) return name;
  throw new BadRequest(
    `a signal's name is ${show(name)}; it must have 1 to ${NAME_CHARS_MAX} printable characters`,
  );
}

export function isShortName(text: string): boolean {
  return text.length <= NAME_CHARS_MAX || Array.from(text).length <= NAME_CHARS_MAX;
}

/** Write each control character as in a string literal, exactly as Python does in a step's name. */
export function escapeControls(text: string): string {
  return text.replace(CONTROL, (character) => {
    const code = character.charCodeAt(0).toString(16);
    return SHORT_ESCAPES[character] ?? (code.length > 2 ? `\\u${code}` : `\\x${code.padStart(2, "0")}`);
  });
}

/** Report suspect use of the API through Node's `warning` event, once per text. */
export function warnOnce(text: string): void {
  if (!warned.has(text) && warned.size < WARNINGS_MAX) {
    warned.add(text);
    process.emitWarning(text, "TqWarning");
  }
}
