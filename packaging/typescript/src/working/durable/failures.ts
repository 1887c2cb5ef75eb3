/**
 * Saves the failures of steps that a task has handled, so that later runs take the same branch.
 *
 * A failure counts as handled once the task goes on to another operation. If it leaves the task after all, it is
 * withdrawn, and the retry calls the step again.
 *
 * The exception is an error that lost its class or a value when it was saved. If a replay throws that before it has
 * reached the steps saved after it, the code may just have failed to recognize it. The step's fallback has then run
 * already, so the step must not be called again.
 */

import { headline, originsOf } from "../../error-text.js";
import {
  NO_PROGRESS,
  STEP_EXCEPTION_BYTES_MAX,
  STEP_ERROR_CHARS_MAX,
  StepState,
} from "../../generated/constants.js";
import type { Step } from "../../generated/messages.js";
import { shorten } from "../../text.js";
import { packExactly } from "../../values/pack.js";
import { unpack } from "../../values/unpack.js";
import { isFinal } from "../outcomes.js";
import { isError, lossesOf, type SavedError, toSaved } from "../saved-errors.js";
import { type Link, readable } from "./link.js";
import type { Operation } from "./operation.js";
import type { Replay } from "./replay.js";
import { fromSaved } from "./restored-errors.js";

const LOSSES_NAMED_MAX = 10;
export const LOSS_ADVICE = "test the error's name or plain properties, or catch it inside the step";

/** A saved failure that this run has got with less than the first run had. */
interface IncompleteFailure {
  step: Step;
  losses: string[];
  /** Whether an earlier replay has got it too, and still took the path of the first run. */
  isHarmless: boolean;
  /** Whether the code has looked for something that is lost. */
  isMissed: boolean;
}

interface Failure {
  error: unknown;
  /** Serialized when the step throws, because the handler may change the error. */
  value: Uint8Array;
  losses: string[];
  position: number;
}

export class Failures {
  readonly #unsaved = new Map<Operation, Failure>();
  readonly #saved = new Map<Operation, unknown>();
  readonly #incomplete = new Map<Operation, IncompleteFailure>();
  #saving: Promise<unknown> = Promise.resolve();

  constructor(
    readonly link: Link,
    readonly replay: Replay,
  ) {}

  /** Call when the code is about to get the error of a step. */
  record(op: Operation, error: unknown, position: number): void {
    const saved = toSaved(error);
    const value = packExactly(saved, "the error", STEP_EXCEPTION_BYTES_MAX);
    this.#unsaved.set(op, { error, value, losses: lossesOf(saved), position });
  }

  /** Whether a step has failed in this run, and the code has begun nothing new since. */
  get hasUnsaved(): boolean {
    return this.#unsaved.size > 0;
  }

  /** The outcome of a step covers the failures inside it. */
  forgetInside(op: Operation): void {
    for (const each of this.#unsaved.keys()) if (each.outer === op) this.#unsaved.delete(each);
  }

  /** Return the error that an earlier run saved. */
  restore(op: Operation, step: Step): unknown {
    const saved = readable(
      () => unpack(step.value ?? new Uint8Array(), `the saved ${op.toString()}`) as SavedError,
    );
    const failure = { step, losses: lossesOf(saved), isHarmless: false, isMissed: false };
    const error = readable(() => fromSaved(saved, () => (failure.isMissed = true)));
    failure.isMissed = false; // restoring it does not count
    if (failure.losses.length) {
      failure.isHarmless = ++this.replay.incompleteFailures <= this.replay.harmlessFailures;
      this.#incomplete.set(op, failure);
    }
    this.#saved.set(op, error);
    return error;
  }

  /** If a replay has thrown before it reached the steps after an incomplete failure, say what that has lost. */
  get lossBeforeError(): string | undefined {
    const entries = [...this.#incomplete].filter(([, { step }]) => this.replay.hasRequiredAfter(step));
    const entry = entries.findLast(([, { isMissed }]) => isMissed) ?? entries.at(-1);
    return entry && describeLoss(...entry);
  }

  /**
   * Likewise if a replay has taken another path. That may have other causes, such as a deadline in a polling loop, so
   * it counts only if the code has looked for what is lost, and no replay has got past that failure.
   */
  get lossBeforeDetour(): string | undefined {
    const entry = [...this.#incomplete].findLast(
      ([, { step, isMissed, isHarmless }]) => isMissed && !isHarmless && this.replay.hasRequiredAfter(step),
    );
    return entry && describeLoss(...entry);
  }

  /** Resolves once every failure so far is saved, and `first` has been done before that. */
  save(first: (steps: Operation[]) => Promise<unknown> | undefined): Promise<unknown> {
    const failures = [...this.#unsaved];
    if (!failures.length) return this.#saving;
    this.#unsaved.clear();
    return (this.#saving = this.#saving
      .then(() => first(failures.map(([op]) => op)))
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
    const leaving = [...this.#saved].filter(([, saved]) => origins.has(saved)).map(([op]) => op);
    const kept = [...this.#saved.keys()].at(-1);
    if (kept && !leaving.length && !this.isFromStep(error) && !isFinal(error)) {
      this.link.attempt.warn(
        "step_failure_kept",
        `the next run gets the saved failure of ${kept.toString()} again; to call that step instead, throw with { cause: error }`,
      );
    }
    await Promise.all(
      leaving
        .filter((op) => !this.#mustKeep(op))
        .map((op) => this.link.save("SaveStep", { step: this.replay.ref(op), state: StepState.WAITING })),
    );
  }

  #mustKeep(op: Operation): boolean {
    const failure = this.#incomplete.get(op);
    if (!failure || !this.replay.hasRequiredAfter(failure.step)) return false;
    this.link.attempt.warn(
      "step_failure_kept",
      `${describeLoss(op, failure)}; an earlier run went on from that error, so the step is not called again`,
    );
    return true;
  }

  async #save(op: Operation, { error, value, losses, position }: Failure): Promise<void> {
    const text = isError(error) ? `${error.name}: ${error.message}` : headline(error);
    const answers = [...this.replay.unfollowed];
    const step = { ...this.replay.newRef(op), depth: NO_PROGRESS };
    this.replay.unfollowed.push(...answers); // the failure may be withdrawn
    this.#saved.set(op, error);
    this.replay.setFailed(op, true);
    if (!this.replay.has(op)) this.replay.failedSteps = []; // unless it was withdrawn before
    await this.link.save("SaveStep", {
      step,
      value,
      state: StepState.FAILED,
      error: shorten(text, STEP_ERROR_CHARS_MAX),
      position,
    });
    if (losses.length) {
      this.link.attempt.warn(
        "step_failure_incomplete",
        `later runs get the error of ${op.toString()} without ${listed(losses)}; ${LOSS_ADVICE}`,
      );
    }
  }
}

function describeLoss(op: Operation, { losses }: IncompleteFailure): string {
  return `the saved error of ${op.toString()} lacks ${listed(losses)}`;
}

function listed(losses: string[]): string {
  const more = losses.length > LOSSES_NAMED_MAX ? " and more" : "";
  return losses.slice(0, LOSSES_NAMED_MAX).join(", ") + more;
}
