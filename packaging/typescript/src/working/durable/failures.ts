/**
 * Saves the failures of steps that a task has handled, so that later runs take the same branch.
 *
 * A failure counts as handled once the task goes on to another operation. If it leaves the task after all, it is
 * withdrawn, and the retry calls the step again.
 */

import { isPlainObject } from "../../arguments.js";
import { SHARED_PROTOTYPES, sharedName } from "../../classes.js";
import { NO_PROGRESS, STEP_BYTES_MAX, STEP_ERROR_CHARS_MAX, StepState } from "../../generated/constants.js";
import type { Step } from "../../generated/messages.js";
import { shorten } from "../../text.js";
import { hasToJson, packExactly } from "../../values/pack.js";
import { unpack } from "../../values/unpack.js";
import { headline, originsOf } from "../error-text.js";
import { isFinal, markFinal, isIntended, markIntended } from "../outcomes.js";
import { type Link, readable } from "./link.js";
import type { Operation } from "./operation.js";
import type { Replay } from "./replay.js";

const CAUSES_MAX = 4;
const FIELD_BYTES_MAX = 64 * 1024;
const FIELD_DEPTH_MAX = 32;
/** A replay restores these and tq's own classes. It cannot know the application's. */
const BUILT_IN_PROTOTYPES = new Map<string, object>(
  [Error, TypeError, RangeError, SyntaxError, ReferenceError, URIError].map(({ name, prototype }) => [
    name,
    prototype,
  ]),
);
/** The properties in which HTTP and database clients keep the request, and those that are named as credentials. */
const REQUEST = /^(config|options|req|request|connection|client|rawHeaders|spawnargs)$/;
const CREDENTIAL =
  /(auth|authorization|cookie|credentials?|^pass|pass(word|phrase)|secret|token|(api|access|private|secret).?key|connection.?string)$/i;
const URL_PASSWORD = /(:\/\/[^\s/:@]{0,256}:)[^\s/@]{1,1024}@/g;

/** A thrown value that is not an Error has only `value`. */
interface SavedError {
  value?: unknown;
  class?: string;
  fields?: Record<string, unknown>;
  cause?: SavedError;
  isFinal?: boolean;
  isIntended?: boolean;
}

interface Failure {
  error: unknown;
  /** Serialized when the step throws, because the handler may change the error. */
  value: Uint8Array;
  position: number;
}

export class Failures {
  readonly #unsaved = new Map<Operation, Failure>();
  readonly #saved = new Map<Operation, unknown>();
  #saving: Promise<unknown> = Promise.resolve();

  constructor(
    readonly link: Link,
    readonly replay: Replay,
  ) {}

  /** Call when the code is about to get the error of a step. */
  record(op: Operation, error: unknown, position: number): void {
    this.#unsaved.set(op, {
      error,
      value: packExactly(toSaved(error, 0), "the error", STEP_BYTES_MAX),
      position,
    });
  }

  /** The outcome of a step covers the failures inside it. */
  forgetInside(op: Operation): void {
    for (const each of this.#unsaved.keys()) if (each.outer === op) this.#unsaved.delete(each);
  }

  /** Return the error that an earlier run saved. */
  restore(op: Operation, step: Step): unknown {
    const error = readable(() =>
      fromSaved(unpack(step.value ?? new Uint8Array(), `the saved ${op.toString()}`) as SavedError),
    );
    this.#saved.set(op, error);
    return error;
  }

  /** Resolves once every failure so far is saved, and `first` has been done before that. */
  save(first: () => Promise<void> | undefined): Promise<unknown> {
    const failures = [...this.#unsaved];
    if (!failures.length) return this.#saving;
    this.#unsaved.clear();
    return (this.#saving = this.#saving
      .then(first)
      .then(() => Promise.all(failures.map((each) => this.#save(...each)))));
  }

  /** Whether the error is, or was caused by, the failure of a step that the task has not gone on from. */
  isFromStep(error: unknown): boolean {
    const origins = originsOf(error);
    return [...this.#unsaved.values()].some((each) => origins.has(each.error));
  }

  /** Let the retry call the steps whose errors have left the task as `error`, or caused it. */
  async withdraw(error: unknown): Promise<void> {
    const origins = originsOf(error);
    const leaving = [...this.#saved].filter(([, saved]) => origins.has(saved));
    const kept = [...this.#saved.keys()].at(-1);
    if (kept && !leaving.length && !this.isFromStep(error) && !isFinal(error)) {
      this.link.attempt.warn(
        "step_failure_kept",
        `the next run gets the saved failure of ${kept.toString()} again; to call that step instead, throw with { cause: error }`,
      );
    }
    await Promise.all(
      leaving.map(([op]) =>
        this.link.save("SaveStep", { step: this.replay.ref(op), state: StepState.WAITING }),
      ),
    );
  }

  async #save(op: Operation, { error, value, position }: Failure): Promise<void> {
    const text = error instanceof Error ? `${error.name}: ${error.message}` : headline(error);
    const answers = [...this.replay.unfollowed];
    const step = { ...this.replay.newRef(op), depth: NO_PROGRESS };
    this.replay.unfollowed.push(...answers); // the failure may be withdrawn
    this.#saved.set(op, error);
    this.replay.setFailed(op, true);
    await this.link.save("SaveStep", {
      step,
      value,
      state: StepState.FAILED,
      error: shorten(text, STEP_ERROR_CHARS_MAX),
      position,
    });
    if (error instanceof Error && !restorableClass(error)) {
      this.link.attempt.warn(
        "step_failure_incomplete",
        `later runs get the ${error.constructor.name} of ${op.toString()} as a plain Error named '${error.name}',` +
          " so test its name or properties, and not instanceof",
      );
    }
  }
}

function restorableClass(error: Error): string | undefined {
  const [prototype, { name }] = [Object.getPrototypeOf(error) as object, error.constructor];
  return BUILT_IN_PROTOTYPES.get(name) === prototype ? name : sharedName(prototype);
}

/** The code may have branched on the error's plain data, so a replay needs that too. */
function toSaved(error: unknown, depth: number): SavedError {
  if (!(error instanceof Error))
    return { value: savedField(error) ?? (error == null ? error : headline(error)) };
  const own = publicEntries(error).map(([name, value]) => [name, savedField(value)] as const);
  const message = shorten(error.message, FIELD_BYTES_MAX / 4).toWellFormed();
  return {
    class: restorableClass(error) ?? "Error",
    fields: { ...Object.fromEntries(own), name: error.name, message },
    cause: error.cause !== undefined && depth < CAUSES_MAX ? toSaved(error.cause, depth + 1) : undefined,
    isFinal: isFinal(error),
    ...(isIntended(error) && { isIntended: true }),
  };
}

function fromSaved(saved: SavedError): unknown {
  if (!saved.fields) return saved.value;
  const error = new Error(String(saved.fields.message), saved.cause && { cause: fromSaved(saved.cause) });
  const name = saved.class ?? "";
  Object.setPrototypeOf(
    error,
    SHARED_PROTOTYPES.get(name) ?? BUILT_IN_PROTOTYPES.get(name) ?? Error.prototype,
  );
  Object.assign(error, saved.fields);
  if (saved.isIntended) markIntended(error);
  return saved.isFinal ? markFinal(error) : error;
}

/** Returns `undefined` unless the value is plain data of a bounded size. */
function savedField(value: unknown): unknown {
  try {
    const data = withoutCredentials(value, 0);
    packExactly(data, "", FIELD_BYTES_MAX);
    return data;
  } catch {
    return undefined;
  }
}

function withoutCredentials(value: unknown, depth: number): unknown {
  if (depth > FIELD_DEPTH_MAX || hasToJson(value)) throw new RangeError("it is not plain data");
  if (typeof value === "string") return value.replace(URL_PASSWORD, "$1***@");
  if (Array.isArray(value)) return value.map((item) => withoutCredentials(item, depth + 1));
  if (!isPlainObject(value)) return value;
  return Object.fromEntries(
    publicEntries(value).map(([name, item]) => [name, withoutCredentials(item, depth + 1)]),
  );
}

function publicEntries(object: object): [string, unknown][] {
  return Object.entries(object).filter(
    ([name, value]) => !CREDENTIAL.test(name) && !(REQUEST.test(name) && typeof value === "object"),
  );
}
