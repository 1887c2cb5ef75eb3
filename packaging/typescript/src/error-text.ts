/**
 * The text of an error for the broker and the log: its name, message, stack and causes.
 * It has no other property, because those of an HTTP client's error hold the request and its credentials.
 */

import { ERROR_CHARS_MAX } from "./generated/constants.js";
import { maskUrls } from "./masked-urls.js";
import { shorten, show } from "./text.js";

const ORIGINS_MAX = 1_000;
const DESCRIBED_MAX = 10;

/** Return the error, its causes and its members, at any depth. */
export function originsOf(error: unknown): Set<unknown> {
  const origins = new Set([error]);
  try {
    for (const each of origins) {
      if (!isErrorLike(each) || origins.size > ORIGINS_MAX) continue;
      if (each.cause !== undefined) origins.add(each.cause);
      if (each instanceof AggregateError) for (const member of each.errors) origins.add(member);
    }
  } catch {
    // A getter has thrown, so nothing more can be found.
  }
  return origins;
}

/** The first line is `Name: message`, by which the dashboard groups failures. */
export function describe(error: unknown): string {
  try {
    const texts = [...originsOf(error)].slice(0, DESCRIBED_MAX).map((each) => headline(each) + frames(each));
    const prefix = isErrorLike(error) ? "" : "the handler threw ";
    return shorten(maskUrls(prefix + texts.join("\nCaused by: ")), ERROR_CHARS_MAX);
  } catch {
    return "the handler threw a value whose properties cannot be read";
  }
}

/** Append a paragraph to what `describe` has returned. */
export function withAdvice(description: string, advice: string): string {
  const paragraph = `\n\n${advice}`;
  return shorten(description, ERROR_CHARS_MAX - paragraph.length) + paragraph;
}

/** Of an object that is not an error, it gives only the names of the properties. */
export function headline(error: unknown): string {
  if (typeof error !== "object" || error === null) return show(error);
  if (!isErrorLike(error)) return `an object with the properties ${show(Object.keys(error))}`;
  return `${errorName(error)}: ${error.message}`;
}

/** A subclass that sets no `name` inherits "Error". */
export function errorName({ name, constructor }: Error): string {
  return name && name !== "Error" ? name : constructor.name;
}

/** The stack without the message, which may quote data. */
export function frames(error: unknown): string {
  if (!isErrorLike(error) || typeof error.stack !== "string") return "";
  return (error.stack.replace(error.message, "").match(/\n {4}at .*/g) ?? []).join("");
}

/** An error of another realm, as under Jest, is no instance of `Error`. */
function isErrorLike(value: unknown): value is Error {
  return typeof value === "object" && typeof (value as Partial<Error> | null)?.message === "string";
}
