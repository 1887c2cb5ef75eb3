/** What earlier runs of a task saved, and how far this run has followed it. */

import { NO_PROGRESS, StepKind, STEPS_BYTES_MAX, STEPS_MAX, StepState } from "../../generated/constants.js";
import type { PublishedEntry, Step, StepRef } from "../../generated/messages.js";
import { pack } from "../../values/pack.js";
import type { RunningAttempt } from "../running-attempt.js";
import type { Link } from "./link.js";
import type { Operation } from "./operation.js";
import { fieldsOf, checksum, type Fingerprint, fingerprintOf } from "./fingerprints.js";

type Key = Pick<Step, "kind" | "name" | "occurrence">;

/** Of the answers of `ctx.patched` that one step makes final. */
const FOLLOWS_MAX = 64;
const LAST_FAILURES_MAX = 8;

export class Replay {
  /** Whether this run has come to an operation that no earlier run saved. */
  hasAdvanced = false;
  /** The last step, call or signal whose saved outcome this run has got. */
  lastReplayed: Operation | undefined;
  /** The names of the steps that this run has started and not saved. Saving one in a retry is progress. */
  readonly unsaved = new Set<string>();
  /** The names of the steps that the last attempt failed in, until this run saves a step's outcome. */
  failedSteps: string[] = [];
  /** Whether operations have been open side by side, in this run or an earlier one. */
  hasBranches = false;
  /** Whether the worker's code is not that of the run that got furthest. */
  hasCodeChanged = false;
  /** The signals that arrived until this time were sent to earlier code. */
  deployedAfterMs = 0;
  /** The highest `Fingerprint.deploys`. */
  deploys = 0;
  /** Whether the task has ever saved a step, even if it has continued as new since. */
  hasBegun = false;
  /** What earlier runs have published, once the saved steps are loaded. */
  published: PublishedEntry[] | undefined;
  /** How many saved errors with losses this run has got, and the most with which a run has saved a step. */
  incompleteFailures = 0;
  harmlessFailures = 0;
  /** The saved steps that the code which saved them would reach again, and this run has not. */
  readonly required = new Set<Step>();
  /** The saved steps that may have handled a failure which has been retried since. */
  readonly handledRetried = new Set<Step>();
  /** The saved compensations, and calls that have one, which this run has not asked for. */
  readonly unclaimed = new Set<Step>();
  /** Checksums of the true answers of `ctx.patched`: those that are final, and this run's since its last step. */
  readonly followed = new Set<string>();
  readonly unfollowed: string[] = [];
  /** Checksums of the steps and calls that have a saved failure. */
  readonly #failed = new Set<string>();
  readonly #saved = new Map<string, Step>();
  readonly #unreached = new Set<Step>();
  /** The saved operations by each scope that they are in. */
  readonly #inside = new Map<string, Step[]>();
  readonly #uses = new Map<string, number>();
  /** The latest end of a step so far. In steps without a fingerprint, only one that is out of order shows a retry. */
  #retriedUntilMs = 0;
  #highestPosition = 0;
  #highestDepth = 0;
  #added = 0;
  #valueBytes = 0;
  /** When the oldest unread signal of each name arrived, as the run began. */
  readonly #unread = new Map<string, number>();
  /** Whether this run has come to one of `failedSteps`. */
  #isRetrying = false;

  constructor(readonly attempt: RunningAttempt) {}

  async load(link: Link): Promise<void> {
    const { taskId, token } = this.attempt.delivery;
    const steps: Step[] = [];
    for (let [offset, total] = [0, 1]; offset < total;) {
      const page = await link.ask("LoadSteps", { taskId, token, offset, replaysFailures: true });
      [offset, total] = [offset + page.steps.length, page.steps.length && page.total];
      for (const step of page.steps) if (step.isAwaited) steps.push(step);
      for (const { isAwaited, name, arrival } of page.steps)
        if (!isAwaited) this.#unread.set(name, Math.min(arrival, this.#unread.get(name) ?? arrival));
      for (const { kind, valueBytes } of page.steps)
        if (kind !== StepKind.CALL) this.#valueBytes += Math.max(valueBytes, 0);
      this.hasCodeChanged = page.hasCodeChanged;
      this.hasBegun = page.hasBegun;
      this.published ??= page.published;
      this.failedSteps = page.failedSteps;
      this.#highestDepth = page.depth;
    }
    const allFailed = new Set(steps.filter(isFailure).map(checksumOf));
    for (const step of steps) this.#add(step, allFailed);
  }

  /** Whether a deploy has added a signal to a wait, and it came before the one that the wait holds. */
  isOvertaken({ state, position, arrival }: Step, names: string[]): boolean {
    if (!this.hasCodeChanged || state !== StepState.DONE || position) return false;
    return names.some((name) => (this.#unread.get(name) ?? arrival) < arrival);
  }

  /** Call when the result of a step has been saved. */
  countBytes(size: number): void {
    const wasBelowHalf = this.#valueBytes < STEPS_BYTES_MAX / 2;
    this.#valueBytes += size;
    if (wasBelowHalf && this.#valueBytes >= STEPS_BYTES_MAX / 2) {
      const text = `the task's steps take half of the ${STEPS_BYTES_MAX} bytes at which it is parked`;
      this.attempt.warn(
        "many_steps",
        `${text}; call ctx.continueAsNew in a long loop, or offload large values`,
      );
    }
  }

  /** About how many steps the task has. */
  get count(): number {
    return this.#saved.size + this.#added;
  }

  /** Whether this run has replayed as many steps as the one that got furthest, which may have skipped some. */
  get isAsDeep(): boolean {
    return this.#saved.size - this.#unreached.size >= this.#highestDepth;
  }

  /** The required step whose outcome came first, of those that have a position. */
  get nextRequiredOutcome(): Step | undefined {
    let next: Step | undefined;
    for (const step of this.required)
      if (step.position && step.position < (next?.position ?? Infinity)) next = step;
    return next;
  }

  firstRequiredInside(op: Operation): Step | undefined {
    return op.kind === StepKind.STEP
      ? this.#inside.get(op.scope)?.find((step) => this.required.has(step))
      : undefined;
  }

  firstRequiredWaitInside(op: Operation): Step | undefined {
    return this.#inside.get(op.scope)?.find((step) => step.kind !== StepKind.STEP && this.required.has(step));
  }

  /** Whether an earlier run has completed a step or call inside this step. */
  hasResultInside(op: Operation): boolean {
    const isResult = ({ kind, state }: Step): boolean =>
      (kind === StepKind.STEP || kind === StepKind.CALL) && state === StepState.DONE;
    return this.#inside.get(op.scope)?.some(isResult) ?? false;
  }

  /** How many steps earlier runs have saved inside this one. */
  countInside(op: Operation): number {
    return this.#inside.get(op.scope)?.length ?? 0;
  }

  /** Whether this run has yet to reach a step that was saved after a failure. */
  hasRequiredAfter(failure: Step): boolean {
    let isAfter = false;
    for (const step of this.#saved.values()) {
      // A signal is listed when it arrives, which may be long before its wait begins.
      const isLaterWait = step.kind === StepKind.SIGNAL && !!fingerprintOf(step).failures;
      if ((isAfter || isLaterWait) && this.required.has(step)) return true;
      isAfter ||= step === failure;
    }
    return false;
  }

  /** Whether this run has saved a step or begun a wait. */
  get hasAdded(): boolean {
    return this.#added > 0;
  }

  /** When the latest of the saved steps began. */
  get lastSavedMs(): number {
    return this.#saved.values().reduce((latest, { createdMs }) => Math.max(latest, createdMs), 0);
  }

  has(key: Key): boolean {
    return this.#saved.has(keyOf(key));
  }

  /** Note whether a step or call has a saved failure now. */
  setFailed(op: Operation, hasFailed: boolean): void {
    if (hasFailed) this.#failed.add(checksumOf(op));
    else if (this.#failed.size) this.#failed.delete(checksumOf(op));
  }

  /** Count a use of a name, from 1. */
  number(kind: number, name: string): number {
    const occurrence = (this.#uses.get(`${kind} ${name}`) ?? 0) + 1;
    this.#uses.set(`${kind} ${name}`, occurrence);
    return occurrence;
  }

  /** Note that the run has come to an operation, and return what is saved of it. */
  reach(op: Operation): Step | undefined {
    const step = this.#saved.get(keyOf(op));
    if (step) this.#pass(step);
    // A step whose failure was withdrawn is called again.
    if (!step || (step.kind === StepKind.STEP && step.state === StepState.WAITING)) {
      this.hasAdvanced = true;
      this.#isRetrying ||= op.kind === StepKind.STEP && this.failedSteps.includes(op.name);
      return undefined;
    }
    for (const inner of this.#inside.get(op.scope) ?? []) {
      this.#pass(inner);
      this.unclaimed.delete(inner);
    }
    if (op.kind !== StepKind.SLEEP && op.kind !== StepKind.COMPENSATION) this.lastReplayed = op;
    return step;
  }

  /** What the saved steps say about their values. See `Emitter.note`. */
  get notes(): Uint8Array[] {
    return Array.from(this.#saved.values(), (step) => step.emitted).filter((note) => note.length);
  }

  /** The name of a saved result that this run has not come to, if any. */
  get skipped(): string | undefined {
    for (const step of this.#unreached)
      if (step.state === StepState.DONE && step.kind !== StepKind.COMPENSATION) return step.name;
    return undefined;
  }

  isSaved(key: Key): boolean {
    return this.#saved.has(keyOf(key));
  }

  ref({ kind, name, occurrence }: Operation): StepRef {
    const { taskId, token } = this.attempt.delivery;
    return { taskId, token, name, occurrence, takesException: kind === StepKind.CALL };
  }

  /** For an operation that is about to be saved. It is progress if it takes the task deeper than before. */
  newRef(op: Operation, facts: Fingerprint = {}): StepRef {
    const depth = this.#saved.size - this.#unreached.size + ++this.#added;
    if (this.count === STEPS_MAX / 2) {
      const text = `the task has half of the ${STEPS_MAX} steps that it may have, and every run replays them all`;
      this.attempt.warn("many_steps", `${text}; call ctx.continueAsNew in a long loop`);
    }
    const follows =
      facts.isOptional || op.kind === StepKind.COMPENSATION
        ? []
        : this.unfollowed.splice(0).slice(-FOLLOWS_MAX);
    const fingerprint: Fingerprint = {
      isDirect: op.isDirect,
      failures: this.#failed.size || undefined,
      lastFailures: this.#failed.size ? [...this.#failed].slice(-LAST_FAILURES_MAX) : undefined,
      replayed: (!this.required.size && this.incompleteFailures) || undefined,
      follows: follows.length ? follows : undefined,
      isAfterDeploy:
        (this.hasCodeChanged && this.hasBegun && this.#unread.size > 0 && !facts.isOptional) || undefined,
      deploys: this.deploys + Number(this.hasCodeChanged) || undefined,
      childFields: fieldsOf(facts.child),
      undoFields: fieldsOf(facts.undo),
      ...facts,
    };
    const ref = { ...this.ref(op), signature: pack(fingerprint, "the signature", Infinity) };
    const isMessage = op.isAnswer || (op.kind === StepKind.SIGNAL && !op.outer);
    // Otherwise each message would give the failing step its retries again.
    const isBesideRetry = isMessage && this.hasBranches && this.#isRetrying && this.failedSteps.length > 0;
    if (isBesideRetry) return { ...ref, depth: NO_PROGRESS };
    return { ...ref, depth: this.#unreached.size ? depth : 0 };
  }

  newPosition(): number {
    return ++this.#highestPosition;
  }

  #pass(step: Step): void {
    this.#unreached.delete(step);
    this.required.delete(step);
  }

  #add(step: Step, allFailed: Set<string>): void {
    const fingerprint = fingerprintOf(step);
    if (this.#isRequired(step, fingerprint, allFailed)) this.required.add(step);
    else if (fingerprint.failures) this.handledRetried.add(step);
    if (step.kind === StepKind.COMPENSATION || fingerprint.undo) this.unclaimed.add(step);
    if (isFailure(step)) this.#failed.add(checksumOf(step));
    for (const answer of fingerprint.follows ?? []) this.followed.add(answer);
    this.harmlessFailures = Math.max(this.harmlessFailures, fingerprint.replayed ?? 0);
    this.deploys = Math.max(this.deploys, fingerprint.deploys ?? 0);
    if (fingerprint.isAfterDeploy)
      this.deployedAfterMs = Math.max(
        this.deployedAfterMs,
        step.kind === StepKind.STEP ? step.endedMs : step.createdMs,
      );
    if (!fingerprint.isOptional) this.#unreached.add(step);
    if (step.kind === StepKind.STEP)
      this.#retriedUntilMs = Math.max(
        this.#retriedUntilMs,
        step.state === StepState.WAITING ? Infinity : step.endedMs,
      );
    // A wait that is alone gets a position only if it is withdrawn.
    this.hasBranches ||= step.kind === StepKind.SIGNAL && step.position > 0 && !step.isCancelled;
    this.#saved.set(keyOf(step), step);
    this.#highestPosition = Math.max(this.#highestPosition, step.position);
    for (const { index } of step.name.matchAll(/\//g)) {
      const scope = step.name.slice(0, index + 1);
      if (!this.#inside.get(scope)?.push(step)) this.#inside.set(scope, [step]);
    }
  }

  /** One that may have handled a failure is not, once that failure has been withdrawn for a retry. */
  #isRequired(
    step: Step,
    { isOptional, failures = 0, lastFailures }: Fingerprint,
    allFailed: Set<string>,
  ): boolean {
    const isWithdrawn = step.isCancelled || (step.kind === StepKind.STEP && step.state === StepState.WAITING);
    if (isOptional || isWithdrawn || step.kind === StepKind.COMPENSATION) return false;
    if (lastFailures?.some((each) => !allFailed.has(each))) return false;
    if (lastFailures?.length === failures) return true;
    // Counting the failures listed before it is less exact: a call is listed when it begins, a signal when it arrives.
    if (step.signature.length) return failures <= this.#failed.size;
    return (step.kind === StepKind.STEP ? step.endedMs : step.createdMs) >= this.#retriedUntilMs;
  }
}

/** Whether it is a failure that a retry can withdraw. */
function isFailure({ kind, state, isCancelled }: Step): boolean {
  return state === StepState.FAILED && !isCancelled && (kind === StepKind.STEP || kind === StepKind.CALL);
}

function checksumOf(key: Key): string {
  return checksum(keyOf(key));
}

function keyOf({ kind, name, occurrence }: Key): string {
  return `${kind} ${occurrence} ${name}`;
}
