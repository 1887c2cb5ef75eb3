/** What sleeps, calls and waits for signals have in common: opening, asking again, taking a turn and withdrawing. */

import { BadRequest } from "../../errors.js";
import { markFinal } from "../../final-errors.js";
import { Cause, StepKind, StepState } from "../../generated/constants.js";
import type { AwaitStep, Step } from "../../generated/messages.js";
import { onAbort, pause } from "../../waiting.js";
import { EndRun, parked, Stopped } from "../outcomes.js";
import type { RunningAttempt } from "../running-attempt.js";
import { type ReplayChecker, withRemedy } from "./checker.js";
import { ForHandler, type Link } from "./link.js";
import type { Operation } from "./operation.js";
import type { Replay } from "./replay.js";
import { afterMicrotasks, type Sequencer } from "./sequencer.js";

/** While something else keeps the run going, a wait asks for its outcome at intervals that double up to the second. */
const [POLL_FIRST_MS, POLL_MS_MAX] = [50, 1_000];
/** How much later than in the first run a timer may withdraw a call. */
const TIMER_SLACK_MS = 1_000;
/** More waits than this ask less often. */
const POLLERS_MAX = 5;

export interface Wait {
  op: Operation;
  /** For a signal, its name, or that of a `ctx.receive`. */
  signalName?: string;
  /** The names of the signals that it takes. */
  accepts?: string[];
  /** The caller's, which withdraws the wait. */
  signal: AbortSignal | undefined;
  /** Opens a new wait at the broker, and returns its state if that is known. */
  open(): Promise<Step | undefined>;
  /** Returns what this code asks of a wait that an earlier run left open, if the broker is to follow that. */
  update?(): Partial<AwaitStep> | undefined;
  /** Prepares the outcome. The function that it returns is called in the wait's turn. */
  read(step: Step): (() => unknown) | Promise<() => unknown>;
}

/** The part of a run that its waits need. */
export interface WaitOwner {
  /** Counts the operations that have begun, and the outcomes that the code has got. */
  readonly begun: number;
  readonly outcomes: number;
  /** Whether the handler has thrown before it reached its saved steps. */
  readonly hasThrownEarly: boolean;
  /** Whether nothing else is open, so that the code alone implies the order of outcomes. */
  isAlone(op: Operation): boolean;
  onOutcome(): void;
  readonly checker: ReplayChecker;
}

class OpenWait {
  readonly withdrawal = new AbortController();
  /** Resolves once it can take no further signal. */
  readonly released = Promise.withResolvers<undefined>();
  /** When the broker opened it, or 0 until that is known. */
  openedMs = 0;
  /** Resolves when it must ask for its outcome again without a pause. */
  outdated = Promise.withResolvers<undefined>();
  isOutdated = false;

  constructor(readonly wait: Wait) {}

  askAgain(): void {
    this.isOutdated = true;
    this.outdated.resolve(undefined);
  }
}

export class Waits {
  /** The broker holds them, and says when to ask again. */
  isHeld = false;
  readonly #open = new Set<OpenWait>();
  /** The signals that went to a wait which the code may have left behind. */
  readonly #unheard = new Map<string, Operation>();

  constructor(
    readonly owner: WaitOwner,
    readonly link: Link,
    readonly replay: Replay,
    readonly sequencer: Sequencer,
  ) {}

  async run(wait: Wait): Promise<unknown> {
    const [{ op, signal }, outcomesBefore] = [wait, this.owner.outcomes];
    const earlier = this.#replaceEarlier(wait);
    const open = new OpenWait(wait);
    const withdrawal = open.withdrawal.signal;
    const stopListening =
      signal && onAbort(signal, () => open.withdrawal.abort(abortError(op, signal.reason)));
    this.#open.add(open);
    try {
      while (op.saved?.isStopped && this.replay.isSaved(op.repeat)) this.#repeat(op, null);
      while (op.saved?.isCancelled) await this.#replayWithdrawal(open, op.saved);
      const outcome = await this.#receive(open, earlier);
      if (!outcome) {
        await this.#withdraw(open);
        throw new ForHandler(withdrawal.reason);
      }
      if (wait.signalName && !signal && this.owner.outcomes > outcomesBefore)
        this.#listenForReaction(wait.signalName, op);
      this.owner.onOutcome();
      return outcome();
    } finally {
      stopListening?.();
      this.#release(open);
    }
  }

  /** Return a wait by which the broker can hold them all, unless a step or a timer may depend on the run's end. */
  toHold(attempt: RunningAttempt): Operation | undefined {
    const waits = Array.from(this.#open, ({ wait }) => wait);
    const isUnsuitable = waits.some(({ op, signal }) => op.outer ?? (signal && !attempt.isOwnSignal(signal)));
    return isUnsuitable ? undefined : waits[0]?.op;
  }

  /** The waits and calls that are open outside steps. */
  get unaborted(): Operation[] {
    const open = [...this.#open].filter(
      ({ wait, withdrawal }) => !wait.op.outer && !withdrawal.signal.aborted,
    );
    return open.map(({ wait }) => wait.op);
  }

  askAgain(): void {
    for (const open of this.#open) open.askAgain();
  }

  /** Withdraw the waits for signals inside a step that has ended or, by default, all. Their signals stay unread. */
  withdrawSignals(step?: Operation): void {
    for (const { wait, withdrawal } of this.#open) {
      if (wait.signalName && (!step || wait.op.outer === step))
        withdrawal.abort(abortError(wait.op, undefined));
    }
  }

  /** Outcomes that have arrived still reach the code, so that it can register their compensations. */
  stop(reason: Stopped): void {
    for (const { wait, withdrawal } of this.#open) if (wait.op.isBlocked) withdrawal.abort(reason);
  }

  /** Stop asking, because the run is over. The waits stay open at the broker. */
  abandon(): void {
    for (const { withdrawal } of this.#open) withdrawal.abort(new EndRun({ cause: Cause.RELEASED }));
  }

  /** A promise cannot be cancelled, so the loser of a race would take the signal of the next wait. */
  #replaceEarlier({ op, signalName }: Wait): Promise<unknown>[] {
    if (signalName === undefined) return [];
    const unheard = this.#unheard.get(signalName);
    this.#unheard.delete(signalName);
    if (unheard?.hasLost && !op.saved) {
      const text = `an earlier ${op.toString()} has lost a Promise.race, and then received the signal that this one is for`;
      throw new EndRun(parked(withRemedy(text, "keep the promise of the first wait, and await that again")));
    }
    if (unheard) {
      this.link.attempt.warn(
        "signal_may_be_lost",
        `an earlier ${op.toString()} went to a wait that may have lost a Promise.race; give that wait a timeout` +
          " instead, or a signal to abort when it loses",
      );
    }
    const earlier = [...this.#open].filter(
      ({ wait }) => wait.signalName === signalName && wait.op.burst !== op.burst,
    );
    const text = `a later wait for the signal '${signalName}' has replaced this one; give each branch a signal of its own`;
    for (const each of earlier) each.withdrawal.abort(markFinal(new BadRequest(text)));
    return earlier.map((each) => each.released.promise);
  }

  #listenForReaction(signalName: string, op: Operation): void {
    const { begun } = this.owner;
    afterMicrotasks(() => this.owner.begun === begun && this.#unheard.set(signalName, op));
  }

  /** Return the outcome in its turn, or nothing if the wait is withdrawn first. */
  async #receive(open: OpenWait, earlier: Promise<unknown>[]): Promise<(() => unknown) | undefined> {
    const { sequencer } = this;
    const [{ op }, withdrawal] = [open.wait, open.withdrawal.signal];
    try {
      let step = await this.#ended(open, earlier);
      if (step.isUndone) {
        this.#repeat(op, step.undoId);
        step = await this.#ended(open, earlier);
      }
      if (open.wait.accepts && step.state === StepState.DONE && step !== op.saved) this.#wakeOlder(step);
      const outcome = await sequencer.hold(Promise.resolve(open.wait.read(step)));
      if (step.position && step.state === op.saved?.state) {
        // An earlier run has gone on from this outcome, so it is too late to withdraw the wait.
        this.#release(open);
        await sequencer.turn(step.position);
        return outcome;
      }
      await sequencer.arrival(step, withdrawal);
      this.#release(open);
      if (step.position || !this.owner.isAlone(op)) {
        const position = this.replay.newPosition();
        await sequencer.turnAfter(position, this.#ask(op, { position })).catch((error: unknown) => {
          // A cancelled attempt cannot save this, but must still get the result of a child.
          if (!(error instanceof Stopped && op.kind === StepKind.CALL)) throw error;
        });
      }
      return outcome;
    } catch (error) {
      if (error !== withdrawal.reason || error instanceof Stopped || error instanceof EndRun) throw error;
      return undefined;
    }
  }

  #repeat(op: Operation, undoId: Uint8Array | null): void {
    Object.assign(op, op.repeat, { undoId });
    op.saved = this.replay.reach(op);
  }

  /** A wait has got a signal. The broker serves older waits first, so one may hold a value that must come before it. */
  #wakeOlder({ signal, name, createdMs }: Step): void {
    for (const open of this.#open)
      if (open.openedMs <= createdMs && open.wait.accepts?.includes(signal || name)) open.askAgain();
  }

  /** Return the step once it has an outcome. The run usually ends before that. */
  async #ended(open: OpenWait, earlier: Promise<unknown>[]): Promise<Step> {
    const { sequencer, link } = this;
    const { wait, withdrawal } = open;
    const { op } = wait;
    let step = op.saved;
    if (!step) {
      await this.owner.checker.admit(op);
      step = await sequencer.hold(Promise.all(earlier).then(() => wait.open()));
    } else if (wait.update && this.replay.isOvertaken(step, wait.accepts ?? [])) {
      const terms = wait.update();
      if (terms) step = await sequencer.hold(this.#ask(op, { ...terms, updatesWait: true }));
    } else if (step.state === StepState.WAITING || step.state === StepState.FAILED) {
      if (step.isStopped) await this.owner.checker.admit(op); // asking resumes the child
      const mayUpdate = step.state === StepState.WAITING && wait.update !== undefined;
      if (mayUpdate) await sequencer.start(); // the code may be about to reach other saved steps
      const terms = mayUpdate && wait.update?.();
      // After a manual retry, this also resumes a failed child.
      step = await sequencer.hold(this.#ask(op, terms ? { ...terms, updatesWait: true } : {}));
    }
    for (
      let pollMs = POLL_FIRST_MS;
      !step || step.state === StepState.WAITING;
      pollMs = Math.min(2 * pollMs, POLL_MS_MAX)
    ) {
      if (link.attempt.stopped) throw link.attempt.stopped;
      const dueInMs = step?.dueMs ? Math.max(step.dueMs - Date.now(), POLL_FIRST_MS) : Infinity;
      open.openedMs = step?.createdMs ?? 0;
      op.isBlocked = true;
      const pauseMs = Math.min(dueInMs, pollMs * Math.max(1, this.#open.size / POLLERS_MAX));
      try {
        await pause(pauseMs, withdrawal.signal, open.outdated.promise);
        while (this.isHeld && !open.isOutdated)
          await pause(POLL_MS_MAX, withdrawal.signal, open.outdated.promise);
      } finally {
        op.isBlocked = false;
      }
      open.isOutdated = false;
      open.outdated = Promise.withResolvers<undefined>();
      step = await sequencer.hold(this.#ask(op, {}));
    }
    return step;
  }

  /** A withdrawal is an outcome too, with a position. */
  async #withdraw(open: OpenWait): Promise<void> {
    const { owner } = this;
    if (open.wait.op.saved && owner.checker.hasUnreplayedSteps) {
      // If a `finally` block has aborted it because of a bug, a rollback needs the wait as it was.
      await this.sequencer.start();
      if (owner.hasThrownEarly) return;
    }
    const position = this.replay.newPosition();
    const stopsChild = open.wait.op.kind === StepKind.CALL;
    const saving = this.#ask(open.wait.op, { position, isCancelled: true, stopsChild });
    await this.sequencer.turnAfter(
      position,
      saving.finally(() => this.#release(open)),
    );
  }

  /**
   * Throw if the code has withdrawn the wait again by its position. It may not have, as when the step that won the
   * race failed and is now retried. Then a sleep or call resumes, and a wait for a signal begins anew.
   */
  async #replayWithdrawal(open: OpenWait, saved: Step): Promise<void> {
    const [{ op }, withdrawal] = [open.wait, open.withdrawal.signal];
    const stopListening = onAbort(withdrawal, () => this.#release(open));
    await this.sequencer.turn(saved.position).finally(stopListening);
    if (saved.isStopped) await this.#awaitTimer(saved, withdrawal);
    if (withdrawal.aborted) throw new ForHandler(withdrawal.reason);
    if (op.kind === StepKind.SIGNAL) {
      op.occurrence = this.replay.number(op.kind, op.name);
      op.saved = this.replay.reach(op);
    } else {
      op.saved = { ...saved, isCancelled: false, state: StepState.WAITING };
    }
  }

  /** The run has yet to get as far as the one that withdrew this call, so a timer may be about to withdraw it. */
  async #awaitTimer({ createdMs, endedMs }: Step, withdrawal: AbortSignal): Promise<void> {
    const untilMs = performance.now() + endedMs - createdMs + TIMER_SLACK_MS;
    const mayEnd = (): boolean =>
      withdrawal.aborted || !!this.link.attempt.stopped || performance.now() > untilMs;
    while (this.owner.checker.hasUnreplayedSteps && !mayEnd()) await pause(POLL_FIRST_MS, undefined);
  }

  #release(open: OpenWait): void {
    this.#open.delete(open);
    open.released.resolve(undefined);
  }

  #ask(op: Operation, fields: Partial<AwaitStep>): Promise<Step> {
    return this.link.ask("AwaitStep", { step: this.replay.ref(op), kind: op.kind, ...fields });
  }
}

/** Named as in Node's own APIs. */
function abortError(what: Operation, cause: unknown): Error {
  return Object.assign(new Error(`the ${what.toString()} was aborted`, { cause }), {
    name: "AbortError",
    code: "ABORT_ERR",
  });
}
