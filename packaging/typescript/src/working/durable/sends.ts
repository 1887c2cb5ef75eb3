/**
 * `ctx.send` and `ctx.sendSignal`, which are steps whose functions talk to the broker.
 *
 * The ids of the tasks and the key of the signal follow from the step's idempotency key, so the broker recognizes a
 * send that was made but not saved. The input plays no part, because it may hold a timestamp.
 */

import { checkOptions } from "../../arguments.js";
import { BadRequest, InvalidStatus, TaskNotFound, TqError } from "../../errors.js";
import { markFinal } from "../../final-errors.js";
import { StepKind } from "../../generated/constants.js";
import type { WorkflowNode } from "../../generated/messages.js";
import { idFromText, idToText } from "../../ids.js";
import type { Objects } from "../../offload/offloader.js";
import { messageId, OutgoingSignal } from "../../sending/asking.js";
import { Handle } from "../../sending/handle.js";
import { partsOf } from "../../sending/sender.js";
import { startOrSignal } from "../../sending/start-or-signal.js";
import { checkHolder, type Running } from "../../sending/unique-keys.js";
import {
  callsOf,
  findHolder,
  flatten,
  noHolder,
  rootOf,
  uniqueCall,
  Workflow,
} from "../../sending/workflows.js";
import { checkSignalName, show } from "../../text.js";
import { withTrace } from "../../tracing.js";
import { pack } from "../../values/pack.js";
import { deriveId } from "../idempotency.js";
import { performStep, step } from "./calls.js";
import { checksum, type Identity, identityOf, inputOf } from "./fingerprints.js";
import { refusal } from "./link.js";
import type { Operation } from "./operation.js";
import type { Run } from "./run.js";

type KeyOf = (step: Operation) => string;

const FLOW = "its second argument";
const RECEIVER_STEP = "receiver";

export function send(run: Run, keyOf: KeyOf, name: string, flow: unknown): Promise<unknown> {
  return run.operate(StepKind.STEP, name, (op) =>
    sendInStep(run, op, identityOf(flow, FLOW), () => {
      const key = keyOf(op);
      return submit(run, flow, (number) => deriveId(key, number), run.attempt);
    }),
  );
}

export function sendSignal(
  run: Run,
  keyOf: KeyOf,
  name: string,
  to: unknown,
  signal: string,
  value: unknown = null,
  options: { start?: boolean } = {},
): Promise<unknown> {
  return run.operate(StepKind.STEP, name, (op) => {
    checkOptions(options, ["start"], "sendSignal");
    if (options.start && !(to instanceof Workflow))
      throw new BadRequest("start needs the call of a unique task, such as task.s(input), as the receiver");
    const { link } = run;
    const receiver = receiverOf(to);
    const what = `the signal ${show(checkSignalName(signal))}: value`;
    const packed = pack(value, what, link.valueBytesMax);
    const address = typeof receiver === "string" ? receiver : identityOf(receiver, FLOW);
    const identity: Identity = ["signal", checksum([address, signal, inputOf(packed, false, what)])];

    return sendInStep(run, op, identity, async () => {
      const key = keyOf(op);
      const stored = await link.transfers.store(run.attempt, packed);
      const sendTo = async (id: string): Promise<void> => {
        const taskId = idFromText(id);
        const signalId = messageId(taskId, key);
        await link.ask("Signal", {
          taskId,
          name: signal,
          signalId,
          value: stored,
          mayStart: !!options.start,
        });
      };
      if (typeof receiver === "string") {
        await sendTo(receiver).catch((error: unknown) => {
          throw error instanceof TqError ? markFinal(error) : error;
        });
      } else {
        // It only keeps the time for a task that has closed, since `sendTo` has the value.
        const outgoing = new OutgoingSignal(uniqueCall(receiver.root, "signal").sender, signal, null, {});
        await startOrSignal(starter(run, op, receiver, key, !!options.start), outgoing, sendTo);
      }
    });
  });
}

/** The handler can catch only the errors about a receiver. Any other rejection is a mistake, which ends the run. */
function sendInStep(
  run: Run,
  op: Operation,
  child: Identity,
  work: () => Promise<unknown>,
): Promise<unknown> {
  run.checker.checkSend(op, child);
  const onError = (error: unknown): never => {
    const isAboutReceiver = error instanceof InvalidStatus || error instanceof TaskNotFound;
    throw error instanceof TqError && !isAboutReceiver ? refusal(op, error) : error;
  };
  return performStep(run, op, () => work().catch(onError), { child });
}

function receiverOf(to: unknown): string | Workflow {
  if (to instanceof Handle) return to.id;
  if (typeof to === "string") return idToText(idFromText(to, "the receiver's id"));
  if (to instanceof Workflow) return to;
  throw new BadRequest(
    `the receiver is ${show(to)}; it must be a handle, a task id, or a unique task's call such as task.s(input)`,
  );
}

/**
 * Return a function that finds the next holder of a unique key or, with `mayStart`, starts it.
 *
 * Only the task that has accepted a signal knows its key, and that task may end before this step is repeated. So a
 * repeat must first come to the same tasks. It finds those that it started by their ids, and any other because an
 * inner step saved it before the signal was sent.
 */
function starter(
  run: Run,
  op: Operation,
  receiver: Workflow,
  key: string,
  mayStart: boolean,
): () => Promise<{ id: string }> {
  let unreplayed = run.replay.countInside(op);
  let started = 0;
  let lastId = "";
  return async () => {
    const ownId = deriveId(key, started);
    const start = (): Promise<string> =>
      mayStart ? submit(run, receiver, () => ownId) : find(run, receiver);
    if (unreplayed) {
      unreplayed--;
      lastId = (await step(run, RECEIVER_STEP, start)) as string;
      return { id: lastId };
    }
    const id = await start();
    if (id === idToText(ownId)) started++;
    else if (id !== lastId) await step(run, RECEIVER_STEP, () => id);
    lastId = id;
    return { id };
  };
}

async function find({ link }: Run, receiver: Workflow): Promise<string> {
  const call = uniqueCall(receiver.root, "signal");
  const id = await findHolder(call, (request) => link.ask("FindTask", request));
  if (!id) throw markFinal(noHolder(call));
  return id;
}

/** A single task is no workflow, so it may be unique or debounced, and the id may be another task's. */
async function submit(
  { attempt, link }: Run,
  flow: unknown,
  idAt: (number: number) => Uint8Array,
  running?: Running,
): Promise<string> {
  const root = rootOf(flow, FLOW);
  for (const call of callsOf(root)) await call.checked;
  const objects: Objects = new Map();
  const listed = flatten(root, attempt.owner.client.settings.namespace, false, {}, idAt);
  const nodes = link.transfers.offloader.referNodes(listed, objects);
  await link.transfers.write(attempt, objects);
  const { task } = nodes[0] as WorkflowNode;
  if ("spec" in root) {
    const { existing } = await link.ask("Submit", { tasks: [withTrace(task)] });
    for (const holder of existing) checkHolder({ ...task, payload: root.payload }, holder, running);
    return idToText((existing[0] ?? task).taskId);
  }
  for (const part of partsOf(nodes)) await link.ask("SubmitWorkflow", part);
  return idToText(task.taskId);
}
