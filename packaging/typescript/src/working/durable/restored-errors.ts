/** Rebuilds the error that `saved-errors` has saved, and notices when the code looks for something that it has lost. */

import { SHARED_PROTOTYPES } from "../../classes.js";
import { markFinal } from "../../final-errors.js";
import { markIntended } from "../outcomes.js";
import {
  BUILT_IN_PROTOTYPES,
  type ErrorKind,
  isError,
  lostClasses,
  type Path,
  recordedLosses,
  type SavedError,
} from "../saved-errors.js";

/** `onMissed` is called whenever code reads a value that was left out, or tests a class that was lost. */
export function fromSaved(saved: SavedError, onMissed: () => void): unknown {
  const root = saved.fields ? toError(saved.fields, saved) : saved.value;
  for (const [path, kind] of saved.errors ?? []) {
    const error = toError(valueAt(root, path) as Record<string, unknown>, kind);
    define(valueAt(root, path.slice(0, -1)) as object, path.at(-1) ?? "", error, true);
  }
  if (saved.cause) define(root as object, "cause", fromSaved(saved.cause, onMissed), false);
  for (const { path, class: lostClass } of recordedLosses(saved)) {
    if (lostClass === undefined) watchProperty(valueAt(root, path.slice(0, -1)), path.at(-1), onMissed);
    else if (!path.length || isError(valueAt(root, path)))
      watchClass(valueAt(root, path), lostClass, onMissed);
  }
  return root;
}

function toError(fields: Record<string, unknown>, kind: ErrorKind): Error {
  const [error, name] = [new Error(), kind.class ?? ""];
  Object.setPrototypeOf(
    error,
    SHARED_PROTOTYPES.get(name) ?? BUILT_IN_PROTOTYPES.get(name) ?? Error.prototype,
  );
  if (error instanceof AggregateError) define(error, "errors", [], false); // in case they were too large
  for (const [key, value] of Object.entries(fields))
    define(error, key, value, key !== "message" && key !== "cause");
  Error.captureStackTrace(error); // its first line has the name and the message
  if (kind.isIntended) markIntended(error);
  return kind.isFinal ? markFinal(error) : error;
}

/** An assignment would call a setter, such as that of `__proto__`. */
function define(object: object, key: string, value: unknown, enumerable: boolean): void {
  Object.defineProperty(object, key, { value, enumerable, writable: true, configurable: true });
}

function valueAt(root: unknown, path: Path): unknown {
  let value = root;
  for (const key of path) value = isObject(value) && Object.hasOwn(value, key) ? value[key] : undefined;
  return value;
}

function watchProperty(object: unknown, key: string | undefined, onMissed: () => void): void {
  if (!isObject(object) || key === undefined || key in object) return;
  Object.defineProperty(object, key, {
    configurable: true,
    get() {
      onMissed();
    },
    set: (value: unknown) => define(object, key, value, true),
  });
}

/** `instanceof`, `constructor` and the getters of a class all go through the prototype, so that stands in for it. */
function watchClass(object: unknown, name: string, onMissed: () => void): void {
  if (!isObject(object)) return;
  const base = Object.getPrototypeOf(object) as object;
  const standIn = new Proxy(Object.create(base) as object, {
    getPrototypeOf() {
      onMissed();
      return base;
    },
    get(target, key, receiver): unknown {
      if (key === "constructor" || !(key in target)) onMissed();
      return Reflect.get(target, key, receiver);
    },
  });
  lostClasses.set(object, name);
  Object.setPrototypeOf(object, standIn);
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null;
}
