/** Derives idempotency keys and ids. Python does the same, and no release may change them. */

import { createHash } from "node:crypto";

import { RESTARTS } from "../generated/constants.js";
import type { Delivery, StepRef } from "../generated/messages.js";
import { ID_BYTES, idFromText, idToText } from "../ids.js";

/** The key of a step, or of a task without steps, as a version 4 UUID. */
export function deriveKey(
  namespace: string,
  task: { taskType: string; taskId: string; restarts: number },
  step: { occurrence: number; name: string } = { occurrence: 0, name: "" },
): string {
  const parts = [namespace, task.taskType, task.taskId, task.restarts, step.occurrence, step.name];
  return idToText(hashed(parts.join("\n")));
}

/** The id of a task, chain or group that the step with this key sends. Number 0 gets the key. */
export function deriveId(key: string, number: number): Uint8Array {
  return number ? hashed(`${key}\n${number}`) : idFromText(key);
}

/** Of `ctx.call`, its `compensate`, and `ctx.compensate`. Each has a space, so it is no namespace's name. */
export type ChildRole = "tq child" | "tq child compensation" | "tq compensation";

/** How often the task has started over, also before it was recovered from a backup. */
export function restartsOf(delivery: Delivery): number {
  return delivery.restarts + (Number(delivery.metadata[RESTARTS]) || 0);
}

/** The key from which a step's child or compensation gets its ids. */
export function deriveChildKey(
  role: ChildRole,
  delivery: Delivery,
  { name, occurrence = 1 }: StepRef,
): string {
  const task = {
    taskType: delivery.taskType,
    taskId: idToText(delivery.taskId),
    restarts: restartsOf(delivery),
  };
  return deriveKey(role, task, { name, occurrence });
}

function hashed(text: string): Uint8Array {
  const id = createHash("sha256").update(text).digest().subarray(0, ID_BYTES);
  id.writeUInt8(0x40 | (id.readUInt8(6) & 0x0f), 6);
  id.writeUInt8(0x80 | (id.readUInt8(8) & 0x3f), 8);
  return id;
}
