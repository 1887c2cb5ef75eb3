/**
 * Saves the failures of steps that a task has handled, so that later runs take the same branch.
 *
 * A failure counts as handled once the task goes on to another operation. If it leaves the task after all, it is
 * withdrawn, and the retry calls the step again.
 */

import * as errors from "../../errors.js";
import { NO_PROGRESS, STEP_BYTES_MAX, STEP_ERROR_CHARS_MAX, StepState } from "../../generated/constants.js";
import type { Step } from "../../generated/messages.js";
import { shorten, show } from "../../text.js";
import { packExactly } from "../../values/pack.js";
import { unpack } from "../../values/unpack.js";
import { Fatal, isFinal, markFinal, originsOf, RetryLater, Snooze } from "../outcomes.js";
import { type Link, readable } from "./link.js";
import type { Operation } from "./operation.js";
import type { Replay } from "./replay.js";

const CAUSES_MAX = 4;
const FIELD_BYTES_MAX = 64 * 1024;
/** The classes that a replay restores. It cannot know the application's. */
const CLASSES = new Map(
  [
    ...[Error, TypeError, RangeError, SyntaxError, ReferenceError, URIError, Fatal, RetryLater, Snooze],
    ...[errors.TqError, errors.TaskFailed, errors.TimeoutError, ...Object.values(errors.ERROR_OF_CODE)],
  ].map(({ name, prototype }) => [name, prototype as object]),
);

/** A thrown value that is not an Error has only `value`. */
interface SavedError {
  value?: unknown;
  class?: string;
  fields?: Record<string, unknown>;
  cause?: SavedError;
  isFinal?: boolean;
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

  /** Let the retry call the steps whose errors have left the task as `error`, or caused it. */
  async withdraw(error: unknown): Promise<void> {
    const origins = originsOf(error);
    const isFromStep = [...this.#unsaved.values()].some((each) => origins.has(each.error));
    const leaving = [...this.#saved].filter(([, saved]) => origins.has(saved));
    const kept = [...this.#saved.keys()].at(-1);
    if (kept && !leaving.length && !isFromStep && !isFinal(error)) {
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
    const text = error instanceof Error ? `${error.name}: ${error.message}` : show(error);
    const step = { ...this.replay.newRef(op), depth: NO_PROGRESS };
    this.#saved.set(op, error);
    await this.link.save("SaveStep", {
      step,
      value,
      state: StepState.FAILED,
      error: shorten(text, STEP_ERROR_CHARS_MAX),
      position,
    });
    if (error instanceof Error && !isRestorable(error)) {
      this.link.attempt.warn(
        "step_failure_incomplete",
        `later runs get the ${error.constructor.name} of ${op.toString()} as a plain Error named '${error.name}',` +
          " so test its name or properties, and not instanceof",
      );
    }
  }
}

function isRestorable(error: Error): boolean {
  return CLASSES.get(error.constructor.name) === Object.getPrototypeOf(error);
}

function toSaved(error: unknown, depth: number): SavedError {
  if (!(error instanceof Error)) return { value: isPlain(error) ? error : show(error) };
  const own = Object.entries(error).filter(([, value]) => isPlain(value));
  const message = shorten(error.message, FIELD_BYTES_MAX / 4).toWellFormed();
  return {
    class: isRestorable(error) ? error.constructor.name : "Error",
    fields: { ...Object.fromEntries(own), name: error.name, message },
    cause: error.cause !== undefined && depth < CAUSES_MAX ? toSaved(error.cause, depth + 1) : undefined,
    isFinal: isFinal(error),
  };
}

function fromSaved(saved: SavedError): unknown {
  if (!saved.fields) return saved.value;
  const error = new Error(String(saved.fields.message), saved.cause && { cause: fromSaved(saved.cause) });
  Object.assign(
    Object.setPrototypeOf(error, CLASSES.get(saved.class ?? "") ?? Error.prototype),
    saved.fields,
  );
  return saved.isFinal ? markFinal(error) : error;
}

function isPlain(value: unknown): boolean {
  try {
    packExactly(value, "", FIELD_BYTES_MAX);
    return true;
  } catch {
    return false;
  }
}
