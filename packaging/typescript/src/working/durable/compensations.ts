/**
 * Registers each compensation once, although other code or other branches may have saved it differently.
 *
 * One that matches nothing saved waits until the run has caught up, because a saved one may turn out to be left
 * over for it, or the task may be parked.
 */

import { NO_PROGRESS, StepKind, StepState } from "../../generated/constants.js";
import type { Step } from "../../generated/messages.js";
import { pack } from "../../values/pack.js";
import { Children } from "./children.js";
import type { Link } from "./link.js";
import type { Operation } from "./operation.js";
import type { Replay } from "./replay.js";
import { checksum, type Identity, identityOf, fingerprintOf, otherWork } from "./fingerprints.js";

/** `op` is that of `ctx.compensate`, which follows `previous`, or a saved call of `child` that had no `compensate`. */
interface Wanted {
  op: Operation;
  undo: unknown;
  identity: Identity;
  child?: unknown;
  previous?: Operation | undefined;
}

export class Compensations {
  /** The last step, call or wait whose outcome the code has got. */
  previous: Operation | undefined;
  readonly #deferred: Wanted[] = [];
  #flushing: Promise<unknown> = Promise.resolve();
  #hasGoneOn = false;
  #changeOfCall = "";

  constructor(
    readonly link: Link,
    readonly replay: Replay,
  ) {}

  /** For `ctx.compensate`. Returns a function that registers it, if that is to be done now. */
  add(op: Operation, undo: unknown): (() => Promise<void>) | undefined {
    const { replay, previous } = this;
    const wanted = { op, undo, identity: identityOf(undo, "the compensation"), previous };
    if (op.saved && !op.saved.signature.length && replay.unclaimed.delete(op.saved)) return undefined;
    const isSame = (step: Step): boolean =>
      step.kind === op.kind &&
      step.name === op.name &&
      fingerprintOf(step).undo?.join() === wanted.identity.join();
    if (this.#claim(isSame)) return undefined;
    const isDoubtful = replay.unclaimed.size > 0 || (replay.hasCodeChanged && replay.required.size > 0);
    // Another branch may have gone on, as by retrying a step, while this one still replays. If required steps are
    // left, the code has diverged instead, and the saved compensations may belong to those.
    const isReplaying =
      replay.hasCodeChanged && !replay.required.size && previous?.saved?.state === StepState.DONE;
    if ((this.#hasGoneOn && !isReplaying) || !isDoubtful) return () => this.#register(wanted, false);
    this.#deferred.push(wanted);
    return undefined;
  }

  /** For the `compensate` of a saved call. */
  addToCall(op: Operation, saved: Step, child: unknown, undo: unknown): void {
    const { replay } = this;
    this.#changeOfCall ||= this.#describe(op, saved, identityOf(undo, "the compensation"));
    const isRegistered =
      saved.hasCompensation ||
      replay.has({ kind: StepKind.COMPENSATION, name: `${op.name}/compensation`, occurrence: op.occurrence });
    const isKnown = saved.signature.length > 0 || replay.hasCodeChanged; // an old step does not say
    if (!replay.unclaimed.delete(saved) && !isRegistered && isKnown)
      this.#deferred.push({ op, undo, child, identity: identityOf(undo, "the compensation") });
  }

  /** Describe a compensation that unchanged code has saved differently. `isLast`: no branch may still claim one. */
  describeChange(isLast: boolean): string {
    const { replay } = this;
    const candidates = isLast || !replay.hasBranches ? this.#deferred : [];
    const changes = candidates.map(({ op, identity }) =>
      op.saved && replay.unclaimed.has(op.saved) ? this.#describe(op, op.saved, identity) : "",
    );
    return this.#changeOfCall || (changes.find(Boolean) ?? "");
  }

  #describe(op: Operation, saved: Step, identity: Identity): string {
    const { replay } = this;
    const { undo = identity, undoFields, deploys = 0, failures } = fingerprintOf(saved);
    const isSameCode = !replay.hasCodeChanged && deploys === replay.deploys;
    const mayQuoteError = failures !== undefined && replay.handledRetried.has(saved);
    // One without checksums of its properties may be older than the count of deploys.
    if (!undoFields || !isSameCode || mayQuoteError || undo.join() === identity.join()) return "";
    const subject = op.kind === StepKind.CALL ? `the compensation of ${op.toString()}` : op.toString();
    return `${subject} was saved for ${otherWork(undoFields, identity)}, so it would undo other work`;
  }

  /** Register those that have waited. Call when the run goes on or ends, unless its task is parked. */
  flush(): Promise<unknown> {
    this.#hasGoneOn = true;
    for (const wanted of this.#deferred.splice(0)) {
      if (!this.#claimLeftOver(wanted))
        this.#flushing = this.#flushing.then(() => this.#register(wanted, true));
    }
    return this.#flushing;
  }

  #claimLeftOver(wanted: Wanted): boolean {
    const { op } = wanted;
    const saved = this.#claim((step) => standsFor(step, wanted));
    if (saved?.kind === op.kind && saved.name === op.name && this.replay.hasCodeChanged)
      this.link.attempt.warn(
        "compensation_changed",
        `${op.toString()} was saved with another task or input, and stays as it was saved`,
      );
    return saved !== undefined;
  }

  #claim(matches: (step: Step) => boolean): Step | undefined {
    for (const step of this.replay.unclaimed)
      if (matches(step) && this.replay.unclaimed.delete(step)) return step;
    return undefined;
  }

  #register({ op, undo, identity, child, previous }: Wanted, isLate: boolean): Promise<void> {
    const { replay } = this;
    const children = new Children(this.link);
    if (op.kind === StepKind.CALL && op.saved) {
      const signature = pack({ ...fingerprintOf(op.saved), undo: identity }, "the signature", Infinity);
      return children.compensateCall({ ...replay.ref(op), depth: NO_PROGRESS, signature }, child, undo);
    }
    while (replay.has(op)) op.occurrence = replay.number(op.kind, op.name);
    const after = previous?.kind === StepKind.CALL ? checksumOfCall(previous) : undefined;
    return children.compensate(
      { ...replay.newRef(op, { undo: identity, after }), ...(isLate && { depth: NO_PROGRESS }) },
      undo,
    );
  }
}

/**
 * Whether a saved compensation that no code has asked for is the wanted one, which has been changed, renamed, or
 * moved into or out of its call. A shared task type is not enough, because a deploy may have removed the saved one.
 */
function standsFor(saved: Step, { op, identity, previous }: Wanted): boolean {
  const { undo, after } = fingerprintOf(saved);
  // An old step has no signature. It matches by name, and its call gains no compensation.
  if (!undo) return op.kind === StepKind.CALL || saved.name === op.name;
  const hasSameTask = undo[0] === identity[0];
  if (op.kind === StepKind.CALL) return hasSameTask && after === checksumOfCall(op);
  if (saved.kind === StepKind.CALL) return hasSameTask && saved === previous?.saved;
  return saved.name === op.name || undo.join() === identity.join();
}

function checksumOfCall({ name, occurrence }: Operation): string {
  return checksum([name, occurrence]);
}
