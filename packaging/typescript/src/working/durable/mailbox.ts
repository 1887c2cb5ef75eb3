/** `ctx.receive`: waits for one of several signals, and passes over those whose values the code cannot use. */

import { checkOptions, isPlainObject } from "../../arguments.js";
import { headline } from "../../error-text.js";
import { BadRequest, DecryptionFailed, InvalidInput, ProtocolError } from "../../errors.js";
import * as constants from "../../generated/constants.js";
import type { AwaitStep, Step } from "../../generated/messages.js";
import { decodeResult } from "../../sending/handle.js";
import { checkSignalName, shorten, show } from "../../text.js";
import { checkInput, checkSchema, type Schema } from "../../values/schemas.js";
import type { ReceiveOptions } from "../context.js";
import type { Message } from "../message.js";
import { EndRun, parked } from "../outcomes.js";
import { answerName, toMessage } from "./answers.js";
import { timeoutMsOf } from "./calls.js";
import { fingerprintOf } from "./fingerprints.js";
import { Operation } from "./operation.js";
import type { Run } from "./run.js";

const { Cause, StepKind, StepState } = constants;

/** A plain signal that does not fit its schema is tried again after each, in case of a deploy. */
const DECODE_DELAYS_MS = [1_000, 2_000, 4_000, 8_000, ...Array<number>(19).fill(15_000)];
/** The retries that are made even if other signals are waiting or the deadline has passed. */
const DECODE_RETRIES_MIN = 4;

type Schemas = Map<string, Schema | undefined>;

/** The outcome of a wait whose signal was rejected. The next wait keeps its deadline. */
class Skipped {
  constructor(readonly step: Step) {}
}

export function receive(
  run: Run,
  name: string,
  signals: unknown,
  options: ReceiveOptions = {},
): Promise<Message | null> {
  const receiving = receiveUsable(run, name, signals, options);
  receiving.catch(() => undefined); // the code may await it later, or never
  return receiving;
}

/** Each rejected signal uses up an occurrence of the wait, so the task's limit of steps bounds the loop. */
async function receiveUsable(
  run: Run,
  name: string,
  signals: unknown,
  given: ReceiveOptions,
): Promise<Message | null> {
  let options = given;
  let rejected: Step | undefined;
  for (;;) {
    const outcome = await run.operate(StepKind.SIGNAL, name, (op) =>
      wait(run, op, signals, options, rejected),
    );
    if (!(outcome instanceof Skipped)) return outcome as Message | null;
    const { step } = outcome;
    if (!step.isAsked) rejected = step; // nobody was told
    if (step.dueMs) options = { ...options, timeout: new Date(step.dueMs) };
  }
}

function wait(
  run: Run,
  op: Operation,
  signals: unknown,
  options: ReceiveOptions,
  rejected: Step | undefined,
): Promise<unknown> {
  // A replay skips a step's function, and so would miss the message.
  if (op.outer) throw new BadRequest("call ctx.receive outside steps");
  checkOptions(options, ["timeout", "close", "signal"], "receive");
  const { close = false } = options;
  if (typeof close !== "boolean") throw new BadRequest(`close is ${show(close)}; it must be true or false`);
  const schemas = schemasOf(signals);
  const terms = (): Partial<AwaitStep> => ({
    timeoutMs: timeoutMsOf(options),
    signals: [...schemas.keys()],
    closes: close,
  });
  return run.waits.run({
    op,
    // Waits with different names may share their signals.
    signalName: op.name,
    accepts: [...schemas.keys()],
    signal: options.signal,
    async open() {
      await run.prepareWait(op);
      const step = run.replay.newRef(op, { canAnswer: true });
      return run.link.ask("AwaitStep", { step, kind: op.kind, ...terms() });
    },
    // Code that is about to be parked must not change the wait.
    update: () =>
      run.attempt.definition.isStrict && run.checker.hasUnreplayedSteps && run.isAlone(op)
        ? undefined
        : terms(),
    async read(step) {
      if (rejected && step.state === StepState.TIMED_OUT) run.checker.checkTimeout(op, rejected);
      const outcome = await outcomeOf(run, op, step, schemas);
      return () => outcome;
    },
  });
}

function schemasOf(signals: unknown): Schemas {
  let entries: [unknown, unknown][] = [];
  if (Array.isArray(signals)) entries = signals.map((name) => [name, null]);
  else if (isPlainObject(signals)) entries = Object.entries(signals);
  if (!entries.length || entries.length > constants.SELECT_SIGNALS_MAX) {
    throw new BadRequest(
      `signals is ${show(signals)}; it must be an array of 1 to ${constants.SELECT_SIGNALS_MAX} names, or an object with their schemas`,
    );
  }
  const schemas: Schemas = new Map();
  for (const [name, given] of entries) {
    const schema = (given ?? undefined) as Schema | undefined;
    checkSchema(schema, "signals", show(name));
    schemas.set(checkSignalName(name), schema);
  }
  return schemas;
}

async function outcomeOf(
  run: Run,
  op: Operation,
  step: Step,
  schemas: Schemas,
): Promise<Message | Skipped | null> {
  if (step.state === StepState.TIMED_OUT) return null;
  if (step.state === StepState.FAILED) return new Skipped(step);
  const [{ signalId, isAsked }, name] = [step, step.signal || step.name];
  if (!signalId) throw new ProtocolError(`the ${op.toString()} has received a signal without an id`);
  if (!schemas.has(name))
    run.checker.refuse(
      "replay_mismatch",
      `the ${op.toString()} has received ${show(name)}, which this code does not name`,
    );
  const [bytes, schema, what] = [
    await run.link.restore(step),
    schemas.get(name),
    `the value of ${show(name)}`,
  ];
  let value: unknown;
  let isDecoded = false;
  try {
    value = decodeResult(bytes, false, what);
    isDecoded = true;
    if (schema) value = await checkInput(schema, value, `${what} does not fit its schema`, "value");
  } catch (error) {
    const reason =
      error instanceof InvalidInput ? error.message : `${what} cannot be read: ${headline(error)}`;
    // An encrypted value is valid, so it must not be skipped.
    if (error instanceof DecryptionFailed || wasUsed(run, op, step, signalId))
      throw new EndRun(parked(`this code cannot read the saved ${op.toString()}: ${reason}`));
    // A caller who waits is told, and can send it again.
    if (isDecoded && !isAsked) await waitForNewerWorker(run, op, step, reason);
    await reject(run, op, reason);
    return new Skipped({ ...step, error: reason });
  }
  const wasUnanswerable = !!op.saved && !fingerprintOf(op.saved).canAnswer;
  return toMessage(run, { signalId, name, value, isAsked, wasUnanswerable });
}

/** Whether an earlier run went on from this signal. A wait gets its position only once its value is accepted. */
function wasUsed(run: Run, op: Operation, signal: Step, signalId: Uint8Array): boolean {
  const { replay } = run;
  if (signal.position || replay.has({ kind: StepKind.STEP, name: answerName(signalId), occurrence: 1 }))
    return true;
  // Later steps prove nothing if other branches may have saved them.
  if (!replay.hasCodeChanged || !run.isAlone(op)) return false;
  return [...replay.required].some(
    ({ createdMs, endedMs }) => Math.max(createdMs, endedMs) >= signal.endedMs,
  );
}

/** Throws EndRun until the tries are used up. An optional step counts each, and a snooze uses no retry. */
async function waitForNewerWorker(run: Run, op: Operation, signal: Step, reason: string): Promise<void> {
  const { replay } = run;
  const name = shorten(`${op.scope}decode again`, constants.NAME_CHARS_MAX);
  let tries = 0;
  while (replay.has({ kind: StepKind.STEP, name, occurrence: tries + 1 })) tries++;
  if (!tries) run.checker.checkUnreadableSignal(op, signal, reason); // otherwise earlier code has failed too
  const delayMs = DECODE_DELAYS_MS[tries];
  if (delayMs === undefined) return;
  const error = shorten(reason, constants.STEP_ERROR_CHARS_MAX);
  const counter = new Operation(StepKind.STEP, name, tries + 1, undefined, op.burst);
  const step = { ...replay.newRef(counter, { isOptional: true }), depth: constants.NO_PROGRESS };
  const { unreadSignals, endedMs } = await run.link.ask("SaveStep", { step, error });
  const isOverdue = signal.dueMs > 0 && signal.dueMs <= endedMs;
  if (tries >= DECODE_RETRIES_MIN && (isOverdue || unreadSignals)) return;
  if (!tries) run.attempt.warn("signal_not_decoded", `the ${op.toString()} will be tried again: ${reason}`);
  throw new EndRun({ cause: Cause.SNOOZED, delayMs, error });
}

async function reject(run: Run, op: Operation, reason: string): Promise<void> {
  const rejection = shorten(reason, constants.STEP_ERROR_CHARS_MAX);
  await run.link.ask("AwaitStep", { step: run.replay.ref(op), kind: op.kind, rejection });
  run.attempt.warn(
    "signal_rejected",
    `the ${op.toString()} is ignored, and the task waits for the next: ${reason}`,
  );
}
