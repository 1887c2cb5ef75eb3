/**
 * Converts the error of a step to data that can be saved. `restored-errors` converts it back.
 *
 * The code may have branched on any part of the error, so as much as possible is kept. A value is left out if it is
 * not data, is too large or may hold a credential, and what is around it stays. Every such *loss* is listed.
 */

import { types } from "node:util";

import { isPlainObject } from "../arguments.js";
import { sharedName } from "../classes.js";
import { headline } from "../error-text.js";
import { NAME_CHARS_MAX, STEP_EXCEPTION_BYTES_MAX } from "../generated/constants.js";
import { shorten } from "../text.js";
import { hasToJson, packExactly } from "../values/pack.js";
import { isFinal, isIntended } from "./outcomes.js";

/** The keys that lead from a thrown value to one inside it. */
export type Path = string[];

export interface Loss {
  path: Path;
  /** If set, the value is there but is no longer of this class. Otherwise it is missing or changed. */
  class?: string;
}

/** What an Error has beside its properties. */
export interface ErrorKind {
  class?: string;
  isFinal?: boolean;
  isIntended?: boolean;
}

/** An Error has `fields`, and any other thrown value has `value`. An old record has no `losses` or `errors`. */
export interface SavedError extends ErrorKind {
  value?: unknown;
  fields?: Record<string, unknown>;
  cause?: SavedError;
  losses?: Loss[];
  /** The objects inside it that were Errors, innermost first. */
  errors?: [Path, ErrorKind][];
}

/** A replay restores these and tq's own classes. It cannot know the application's. */
export const BUILT_IN_PROTOTYPES = new Map<string, object>(
  [Error, AggregateError, EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError].map(
    ({ name, prototype }) => [name, prototype],
  ),
);
/** The class that a restored error has lost, in case it is saved again as the failure of an outer step. */
export const lostClasses = new WeakMap<object, string>();

const CAUSES_MAX = 4;
/** Each cause gets half as much as the error before it, so that all fit in a step. */
const ERROR_BYTES_MAX = STEP_EXCEPTION_BYTES_MAX * (3 / 8);
const FIELD_BYTES_MAX = 64 * 1024;
const MESSAGE_CHARS_MAX = 16 * 1024;
const DEPTH_MAX = 32;
/** Of the values that are examined in one failure, since an object may be reachable along very many paths. */
const VALUES_MAX = 200_000;
const LOSSES_MAX = 50;

/** The properties in which HTTP and database clients keep the request, and those that are named as credentials. */
const REQUEST = /^(config|options|req|request|connection|client|rawHeaders|spawnargs)$/;
const CREDENTIAL =
  /(auth|authorization|cookie|credentials?|^pass|pass(word|phrase)|secret|token|(api|access|private|secret).?key|connection.?string)$/i;
/** S3 quotes the credentials of a request that it refuses. */
const QUOTED_CREDENTIAL = /^(AWSAccessKeyId|CanonicalRequest(Bytes)?|SignatureProvided|Token-\d+)$/;
const URL_PASSWORD = /(:\/\/[^\s/:@]{0,256}:)[^\s/@]{1,1024}@/g;

/** Never throws. */
export function toSaved(error: unknown): SavedError {
  return new Copier().thrown(error, 0);
}

/** An error of another realm, as under Jest, is no instance of `Error`. */
export function isError(value: unknown): value is Error {
  return value instanceof Error || Error.isError(value);
}

/** Name the losses of an error and its causes for a message, such as "its class Declined, response.socket". */
export function lossesOf(saved: SavedError, prefix: Path = []): string[] {
  const names = recordedLosses(saved).map((loss) => {
    const path = [...prefix, ...loss.path].join(".");
    if (loss.class === undefined) return path || "its value";
    return path ? `the class ${loss.class} of ${path}` : `its class ${loss.class}`;
  });
  return saved.cause ? [...names, ...lossesOf(saved.cause, [...prefix, "cause"])] : names;
}

/** In a record without `losses`, only the error's name can show that it had another class. */
export function recordedLosses({ losses, fields, class: savedClass }: SavedError): Loss[] {
  if (losses) return losses;
  return fields && fields.name !== savedClass ? [{ path: [], class: String(fields.name) }] : [];
}

/** The data that is kept of a value. `bytes` is about its serialized size, with its losses and errors. */
interface Copy {
  value: unknown;
  bytes: number;
  losses: Loss[];
  errors: [Path, ErrorKind][];
}

/** A copy is `undefined` if the value is left out. */
type Member = [key: string, copy: Copy | undefined];

class Copier {
  #valuesLeft = VALUES_MAX;
  readonly #ancestors = new Set<object>();

  thrown(error: unknown, depth: number): SavedError {
    const bytesMax = ERROR_BYTES_MAX >> depth;
    try {
      if (isError(error)) return this.#thrownError(error, depth, bytesMax);
      const copy = this.#copy(error, bytesMax) ?? this.#thrownInstance(error, bytesMax);
      if (copy) return { value: copy.value, losses: copy.losses, errors: copy.errors };
      return { value: shorten(headline(error), NAME_CHARS_MAX).toWellFormed(), losses: [{ path: [] }] };
    } catch {
      return { value: "a value whose properties cannot be read", losses: [{ path: [] }] };
    }
  }

  /** The message is not filtered, since the step's error text has it anyway. */
  #thrownError(error: Error, depth: number, bytesMax: number): SavedError {
    this.#ancestors.add(error);
    const keys = keysOf(error).filter((key) => key !== "message" && key !== "cause");
    const { value, losses, errors } = this.#properties(error, keys, bytesMax);
    const { kind, classLosses } = kindOf(error);
    const { cause, message: fullMessage } = error as { cause: unknown; message: unknown };
    const message = shorten(String(fullMessage), MESSAGE_CHARS_MAX >> depth).toWellFormed();
    if (message !== fullMessage) losses.push({ path: ["message"] });
    const isCauseSaved = cause !== undefined && depth < CAUSES_MAX;
    if (cause !== undefined && !isCauseSaved) losses.push({ path: ["cause"] });
    return {
      ...kind,
      fields: { ...(value as object), message },
      cause: isCauseSaved ? this.thrown(cause, depth + 1) : undefined,
      losses: [...classLosses, ...losses],
      errors,
    };
  }

  /** Inside an error, an instance of a class is usually a socket or a client. One that is thrown is the error. */
  #thrownInstance(value: unknown, bytesMax: number): Copy | undefined {
    if (typeof value !== "object" || value === null || Symbol.iterator in value) return undefined;
    return withLosses(this.#properties(value, Object.keys(value), bytesMax), [classLossOf(value)]);
  }

  #copy(value: unknown, bytesMax: number): Copy | undefined {
    this.#valuesLeft--;
    const isScalar = typeof value !== "object" || !value || types.isDate(value) || types.isUint8Array(value);
    if (isScalar) return copyScalar(value, bytesMax);
    if (this.#ancestors.has(value) || this.#ancestors.size > DEPTH_MAX || this.#valuesLeft < 0)
      return undefined;
    this.#ancestors.add(value);
    try {
      return this.#container(value, bytesMax);
    } finally {
      this.#ancestors.delete(value);
    }
  }

  #container(value: object, bytesMax: number): Copy | undefined {
    if (isError(value)) {
      const { kind, classLosses } = kindOf(value);
      const copy = withLosses(this.#properties(value, keysOf(value), bytesMax), classLosses);
      return { ...copy, errors: [...copy.errors, [[], kind]] };
    }
    if (Array.isArray(value)) return this.#items(value, bytesMax);
    if (types.isSet(value)) return collect(this.#items([...value], bytesMax), (items) => new Set(items));
    if (types.isMap(value)) {
      const entries = [...value].filter(([key, item]) => !isSecret(String(key), item));
      const copy = this.#items(entries, bytesMax);
      const losses = entries.length < value.size ? [{ path: [] }] : [];
      return collect(copy && withLosses(copy, losses), (items) => new Map(items.filter(Array.isArray) as []));
    }
    // The headers of a response are such an object. A Decimal or a URL would come back as a string.
    const data: unknown = hasToJson(value) ? value.toJSON() : value;
    if (!isPlainObject(data)) return undefined;
    const keys = Object.keys(data);
    if (keys.length > bytesMax / 2) return undefined;
    const lostClass = data === value ? lostClasses.get(value) : classLossOf(value).class;
    const copy = this.#properties(data, keys, bytesMax);
    return lostClass === undefined ? copy : withLosses(copy, [{ path: [], class: lostClass }]);
  }

  /** If they are too large together, the largest are left out. */
  #properties(object: object, keys: string[], bytesMax: number): Copy {
    const members = keys.map((key): Member => [key, this.#property(object, key)]);
    let bytes = members.reduce((sum, member) => sum + bytesOf(member), 0);
    for (const member of members.toSorted((one, other) => bytesOf(other) - bytesOf(one))) {
      if (bytes <= bytesMax) break;
      bytes -= bytesOf(member);
      member[1] = undefined;
    }
    const kept = members.flatMap(([key, copy]) => (copy ? [[key, copy.value] as const] : []));
    return combine(Object.fromEntries(kept), bytes, members);
  }

  #property(object: object, key: string): Copy | undefined {
    try {
      // A client hides a property so that it is not logged, as the AWS SDK does with its response.
      const isHidden = !Object.prototype.propertyIsEnumerable.call(object, key) && !ERROR_KEYS.includes(key);
      if (isHidden || !key.isWellFormed()) return undefined;
      const value: unknown = Reflect.get(object, key);
      return isSecret(key, value) ? undefined : this.#copy(value, FIELD_BYTES_MAX);
    } catch {
      return undefined; // a getter or a toJSON has thrown
    }
  }

  /** A list that is too large is left out as a whole, because a part of it would look complete. */
  #items(items: unknown[], bytesMax: number): Copy | undefined {
    const members: Member[] = [];
    let bytes = 0;
    for (const [index, item] of items.entries()) {
      const member: Member = [String(index), this.#copy(item, FIELD_BYTES_MAX)];
      members.push(member);
      bytes += member[1] ? bytesOf(member) - member[0].length : UNDEFINED_BYTES;
      if (bytes > bytesMax) return undefined;
    }
    const values = members.map(([, copy]) => copy?.value);
    return combine(values, bytes, members);
  }
}

/** The standard properties of an error, which are not enumerable. */
const ERROR_KEYS = ["name", "message", "cause", "errors"];
/** The serialized sizes of `undefined`, of a container without its members, and of a note without its path. */
const [UNDEFINED_BYTES, HEADER_BYTES, NOTE_BYTES] = [20, 1, 64];

function keysOf(error: Error): string[] {
  const keys = new Set(["name", "message", ...Object.getOwnPropertyNames(error)]);
  keys.delete("stack");
  return [...keys];
}

function isSecret(key: string, value: unknown): boolean {
  const isRequest = REQUEST.test(key) && typeof value === "object";
  return isRequest || CREDENTIAL.test(key) || QUOTED_CREDENTIAL.test(key);
}

/** An error of the application's class is restored as the nearest class above it that a replay knows. */
function kindOf(error: Error): { kind: ErrorKind; classLosses: Loss[] } {
  const own = classLossOf(error);
  const name = restorableClass(error) ?? (BUILT_IN_PROTOTYPES.has(own.class) ? own.class : "Error");
  const isShared = sharedName(Object.getPrototypeOf(error) as object) !== undefined; // it may be minified
  return {
    kind: { class: name, isFinal: isFinal(error), ...(isIntended(error) && { isIntended: true }) },
    classLosses: isShared || own.class === name ? [] : [own],
  };
}

function restorableClass(object: object): string | undefined {
  const prototype = Object.getPrototypeOf(object) as object | null;
  if (!prototype) return undefined;
  const [builtIn] = [...BUILT_IN_PROTOTYPES].find(([, each]) => each === prototype) ?? [];
  return builtIn ?? sharedName(prototype) ?? restorableClass(prototype);
}

function classLossOf(object: object): Required<Loss> {
  const name = lostClasses.get(object) ?? (object.constructor as { name: string } | undefined)?.name ?? "";
  return { path: [], class: shorten(name, NOTE_BYTES / 2).toWellFormed() };
}

function copyScalar(original: unknown, bytesMax: number): Copy | undefined {
  if (typeof original === "string" && original.length > bytesMax) return undefined;
  const value =
    typeof original === "string" ? original.replace(URL_PASSWORD, "$1***@").toWellFormed() : original;
  try {
    const bytes = packExactly(value, "", bytesMax).length;
    return { value, bytes, losses: Object.is(value, original) ? [] : [{ path: [] }], errors: [] };
  } catch {
    return undefined; // a function, a symbol, an invalid Date or too many bytes
  }
}

function bytesOf([key, copy]: Member): number {
  if (!copy) return 0;
  const keyBytes = Buffer.byteLength(key);
  return copy.bytes + keyBytes + copy.errors.length * (keyBytes + NOTE_BYTES);
}

/** Return the copy of a container. The paths of its members' losses and errors get their keys in front. */
function combine(value: unknown, bytes: number, members: Member[]): Copy {
  const losses = members.flatMap(([key, copy]) => {
    const shortKey = shorten(key, NOTE_BYTES).toWellFormed();
    return (copy?.losses ?? [{ path: [] }]).map((loss) => ({ ...loss, path: [shortKey, ...loss.path] }));
  });
  const errors = members.flatMap(([key, copy]) =>
    (copy?.errors ?? []).map(([path, kind]): [Path, ErrorKind] => [[key, ...path], kind]),
  );
  return { value, bytes: bytes + HEADER_BYTES, losses: losses.slice(0, LOSSES_MAX), errors };
}

function withLosses(copy: Copy, losses: Loss[]): Copy {
  return { ...copy, losses: [...losses, ...copy.losses] };
}

/** Turn the copy of a list into that of a Set or Map. No path leads into those, so they count as changed. */
function collect(list: Copy | undefined, make: (items: unknown[]) => unknown): Copy | undefined {
  if (!list) return undefined;
  const losses = list.losses.length || list.errors.length ? [{ path: [] }] : [];
  return { value: make(list.value as unknown[]), bytes: list.bytes + NOTE_BYTES, losses, errors: [] };
}
