/** Checks of arguments that the compiler cannot make for JavaScript callers. */

import { BadRequest } from "./errors.js";
import { show } from "./text.js";

export function isPlainObject(value: unknown): value is Record<string, unknown> {
  if (typeof value !== "object" || value === null) return false;
  // Objects from another realm, as under Jest, have another `Object.prototype`.
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Refuse anything but an object with these keys, so that a misspelled option is not ignored. */
export function checkOptions(options: unknown, names: readonly string[], what: string): void {
  if (!isPlainObject(options)) {
    throw new BadRequest(`${what} takes an object with ${names.join(", ")}, not ${show(options)}`);
  }
  const unknown = Object.keys(options).find((name) => !names.includes(name));
  if (unknown !== undefined) {
    throw new BadRequest(`${what} has no option ${show(unknown)}; it takes ${names.join(", ")}`);
  }
}

export function checkInteger(value: unknown, name: string, low: number, high: number): number {
  if (typeof value !== "number" || !Number.isInteger(value) || value < low || value > high) {
    throw new BadRequest(`${name} is ${show(value)}; it must be an integer from ${low} to ${high}`);
  }
  return value;
}
