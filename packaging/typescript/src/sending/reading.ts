/** Reads a value that a task has published. */

import { checkOptions } from "../arguments.js";
import { type Duration, durationMs } from "../durations.js";
import { NoReply, TimeoutError, TqError } from "../errors.js";
import { LINEARIZABLE, State, Status } from "../generated/constants.js";
import type { PublishedValues, ReadPublished } from "../generated/messages.js";
import { idFromText } from "../ids.js";
import { checkPublishedName, show } from "../text.js";
import { checkInput, checkSchema, type Schema } from "../values/schemas.js";
import { unpack } from "../values/unpack.js";
import { pause } from "../waiting.js";
import type { Abortable } from "./options.js";
import type { Sender } from "./sender.js";

export interface ReadOptions<Value = unknown> extends Abortable {
  /** How long to wait for a first value. The default is 0, and `null` means no limit. */
  timeout?: Duration | null;
  /** A Standard Schema for the value. The call resolves with its output, or rejects with InvalidInput. */
  schema?: Schema<unknown, Value>;
}

/** The longest that one request waits for the value. */
const POLL_MS = 20_000;
/** How much longer a request may take. */
const REPLY_MS = 2_000;
const RETRY_MS = 100;

/** @internal */
export async function readPublished(
  sender: Sender,
  id: string,
  name: string,
  options: ReadOptions & { default?: unknown },
): Promise<unknown> {
  checkOptions(options, ["timeout", "default", "schema", "signal"], "read");
  const { timeout = 0, schema, signal } = options;
  checkSchema(schema, "read", "schema");
  const timeoutMs = timeout === null ? Infinity : durationMs(timeout, "timeout");
  const request = { taskId: idFromText(id), name: checkPublishedName(name), consistency: LINEARIZABLE };
  const { state, values } = await (timeoutMs
    ? poll(sender, request, timeoutMs, signal)
    : sender.call("ReadPublished", request, signal));
  if (values[0]) {
    const what = `the published ${show(name)}`;
    const value = unpack(values[0].value, what);
    return schema ? checkInput(schema, value, what, "value") : value;
  }
  if ("default" in options) return options.default;
  const status = Status[state as keyof typeof Status];
  if (state >= State.COMPLETED)
    throw new NoReply(`task ${id} ended as ${status} without publishing ${show(name)}`);
  throw new TimeoutError(
    `task ${id} is ${status} and has not published ${show(name)}; pass a default, or a longer timeout`,
  );
}

async function poll(
  sender: Sender,
  request: ReadPublished,
  timeoutMs: number,
  signal: AbortSignal | undefined,
): Promise<PublishedValues> {
  const deadline = performance.now() + timeoutMs;
  const leftMs = (): number => Math.max(0, deadline - performance.now());
  for (;;) {
    const waitMs = Math.ceil(Math.min(leftMs(), POLL_MS));
    try {
      const reply = await sender.call("ReadPublished", { ...request, waitMs }, signal, waitMs + REPLY_MS);
      if (reply.values.length || reply.state >= State.COMPLETED || !leftMs()) return reply;
    } catch (error) {
      const isOutage = error instanceof TqError && error.outcome !== "rejected" && sender.hasConnected;
      if (!isOutage || !waitMs) throw error;
      await pause(Math.min(Math.max(RETRY_MS, error.retryAfterMs), leftMs()), signal);
    }
  }
}
