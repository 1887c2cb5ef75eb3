/** Derives idempotency keys. Python does the same, and no release may change the result. */

import { createHash } from "node:crypto";

import { ID_BYTES, idToText } from "../ids.js";

/** The key of a step, or of a task without steps, as a version 4 UUID. */
export function deriveKey(
  namespace: string,
  task: { taskType: string; taskId: string; restarts: number },
  step: { occurrence: number; name: string } = { occurrence: 0, name: "" },
): string {
  const parts = [namespace, task.taskType, task.taskId, task.restarts, step.occurrence, step.name];
  const id = createHash("sha256").update(parts.join("\n")).digest().subarray(0, ID_BYTES);
  id.writeUInt8(0x40 | (id.readUInt8(6) & 0x0f), 6);
  id.writeUInt8(0x80 | (id.readUInt8(8) & 0x3f), 8);
  return idToText(id);
}
