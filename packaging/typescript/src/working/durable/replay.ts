/** What earlier runs of a task saved, and how far this run has followed it. */

import { StepKind, StepState } from "../../generated/constants.js";
import type { Delivery, Step, StepRef } from "../../generated/messages.js";
import type { Link } from "./link.js";
import type { Operation } from "./operation.js";

export class Replay {
  /** Whether this run has come to an operation that no earlier run saved. */
  hasAdvanced = false;
  /** The last step, call or signal whose saved outcome this run has got. */
  lastReplayed: Operation | undefined;
  /** The names of the steps that this run has started and not saved. Saving one in a retry is progress. */
  readonly unsaved = new Set<string>();
  readonly #saved = new Map<string, Step>();
  readonly #unreached = new Set<Step>();
  /** The saved operations by each scope that they are in. */
  readonly #inside = new Map<string, Step[]>();
  readonly #uses = new Map<string, number>();
  #highestPosition = 0;
  #added = 0;

  constructor(readonly delivery: Delivery) {}

  async load(link: Link): Promise<void> {
    const { taskId, token } = this.delivery;
    for (let [offset, total] = [0, 1]; offset < total;) {
      const page = await link.ask("LoadSteps", { taskId, token, offset, replaysFailures: true });
      [offset, total] = [offset + page.steps.length, page.steps.length && page.total];
      for (const step of page.steps) if (step.isAwaited) this.#add(step);
    }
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
    if (step) this.#unreached.delete(step);
    // A step whose failure was withdrawn is called again.
    if (!step || (step.kind === StepKind.STEP && step.state === StepState.WAITING)) {
      this.hasAdvanced = true;
      return undefined;
    }
    for (const inner of this.#inside.get(op.scope) ?? []) this.#unreached.delete(inner);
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

  ref({ name, occurrence }: Operation): StepRef {
    return { taskId: this.delivery.taskId, token: this.delivery.token, name, occurrence };
  }

  /** For an operation that is about to be saved. It is progress if it takes the task deeper than before. */
  newRef(op: Operation): StepRef {
    const depth = this.#saved.size - this.#unreached.size + ++this.#added;
    return { ...this.ref(op), depth: this.#unreached.size ? depth : 0 };
  }

  newPosition(): number {
    return ++this.#highestPosition;
  }

  #add(step: Step): void {
    this.#saved.set(keyOf(step), step);
    this.#unreached.add(step);
    this.#highestPosition = Math.max(this.#highestPosition, step.position);
    for (const { index } of step.name.matchAll(/\//g)) {
      const scope = step.name.slice(0, index + 1);
      if (!this.#inside.get(scope)?.push(step)) this.#inside.set(scope, [step]);
    }
  }
}

function keyOf({ kind, name, occurrence }: Step | Operation): string {
  return `${kind} ${occurrence} ${name}`;
}
