/**
 * The answers to messages. An answer is a step without a result, named after the message's id, so it is the same step
 * in whichever order branches answer. The broker stores its value apart from the step, so a replay does not compare it.
 */

import { BadRequest, messageOf, PayloadTooLarge } from "../../errors.js";
import { markFinal } from "../../final-errors.js";
import { AnswerState, STEP_ERROR_CHARS_MAX, StepKind } from "../../generated/constants.js";
import type { NewAnswer, Step } from "../../generated/messages.js";
import { idToText } from "../../ids.js";
import { show } from "../../text.js";
import { pack } from "../../values/pack.js";
import type { Message } from "../message.js";
import { ForHandler } from "./link.js";
import type { Operation } from "./operation.js";
import type { Run } from "./run.js";
import { AT_ONCE } from "./sequencer.js";

/** It is saved as the step's function, so that a replay can tell a reply from a rejection. */
type Verb = "reply" | "reject";

export interface Received {
  signalId: Uint8Array;
  name: string;
  value: unknown;
  isAsked: boolean;
  /** A `waitForSignal` of earlier code opened its wait, and may have gone on without answering. */
  wasUnanswerable: boolean;
}

export function answerName(signalId: Uint8Array): string {
  return `answer ${idToText(signalId)}`;
}

export function toMessage(run: Run, received: Received): Message {
  return {
    id: idToText(received.signalId),
    name: received.name,
    value: received.value,
    reply: (value = null) => answer(run, received, "reply", value),
    reject: (reason) => answer(run, received, "reject", reason),
  };
}

function answer(run: Run, received: Received, verb: Verb, value: unknown): Promise<void> {
  if (!received.isAsked && !run.isInsideStep) return Promise.resolve();
  return run.operate(StepKind.STEP, answerName(received.signalId), async (op) => {
    // A replay skips a step's function, and so would miss the answer.
    if (op.outer) throw new BadRequest(`call message.${verb} outside steps`);
    op.isAnswer = true;
    if (op.saved) {
      compare(run, op.saved, received.name, verb);
      await run.sequencer.turn(op.saved.position);
    } else {
      await save(run, op, received, verb, contentOf(run, received, verb, value));
    }
    run.onOutcome();
  }) as Promise<void>;
}

/** The saved answer stands in any case. */
function compare(run: Run, saved: Step, name: string, verb: Verb): void {
  if (saved.function === verb) return;
  const [now, before] = verb === "reject" ? ["rejects", "replied to"] : ["replies to", "rejected"];
  const text = `this code ${now} the message ${show(name)}, which an earlier run ${before}`;
  if (run.replay.handledRetried.has(saved))
    run.attempt.warn("answer_ignored", `${text}; the caller keeps the first answer`);
  else run.checker.refuseAnswer(text);
}

/** It is serialized before anything is saved, so that the code can give another answer if this fails. */
function contentOf(run: Run, { signalId, name }: Received, verb: Verb, value: unknown): NewAnswer {
  if (verb === "reject")
    return { signalId, state: AnswerState.REJECTED, reason: messageOf(value).slice(0, STEP_ERROR_CHARS_MAX) };
  try {
    return { signalId, value: pack(value, `the reply to ${show(name)}: value`, run.link.valueBytesMax) };
  } catch (error) {
    const isRefusal = error instanceof BadRequest || error instanceof PayloadTooLarge;
    throw isRefusal ? new ForHandler(markFinal(error)) : error;
  }
}

async function save(
  run: Run,
  op: Operation,
  received: Received,
  verb: Verb,
  content: NewAnswer,
): Promise<void> {
  const { link, replay } = run;
  const isLate = received.wasUnanswerable && run.checker.hasUnreplayedSteps;
  if (!isLate) await run.checker.admit(op);
  await run.prepare();
  const position = isLate ? AT_ONCE : replay.newPosition();
  const saving = async (): Promise<Step> => {
    const value = content.value && (await link.transfers.store(run.attempt, content.value));
    const step = replay.newRef(op, isLate ? { isOptional: true } : {});
    return link.save("SaveStep", { step, function: verb, position, answer: { ...content, value } });
  };
  const saved = await run.sequencer.turnAfter(position, saving());
  run.mustYield = saved.mustYield;
  if (saved.error) {
    run.attempt.warn(
      "answer_ignored",
      `the message ${show(received.name)} already has an answer, so its caller does not get this one`,
    );
  }
}
