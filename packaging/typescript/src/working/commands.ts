/** Requeues an attempt that failed because the signal that stops its worker also reached its child processes. */

import type { ChildProcess } from "node:child_process";
import { subscribe } from "node:diagnostics_channel";
import { constants } from "node:os";
import { setImmediate } from "node:timers/promises";

import { type CurrentAttempt, currentAttempt } from "../current-attempt.js";
import { originsOf } from "../error-text.js";
import { Cause, DRAIN_KILLS_MAX } from "../generated/constants.js";
import { pause } from "../waiting.js";
import { currentStep, type Operation } from "./durable/operation.js";
import type { Settlement } from "./outcomes.js";
import type { RunningAttempt } from "./running-attempt.js";

export const STOP_SIGNALS = ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT"] as const;
/** How far apart two processes may notice a signal that was sent to both. */
const SPREAD_MS = 2_000;
const POLL_MS = 10;
const FAILED_KEPT_MAX = 16;

interface FailedCommand {
  isKilled: boolean;
  startedMs: number;
  endedMs: number;
  step?: Operation | undefined;
}

const failedCommands = new WeakMap<CurrentAttempt, FailedCommand[]>();

/** Call once. */
export function watchCommands(): void {
  subscribe("child_process", (message) => {
    const { process: child } = message as { process: ChildProcess };
    const [attempt, step, startedMs] = [currentAttempt.getStore(), currentStep.getStore(), performance.now()];
    if (!attempt) return;
    child.once("exit", (status, signal) => {
      if (status === 0 || child.killed) return;
      const command = { isKilled: isKilled({ status, signal }), startedMs, endedMs: performance.now(), step };
      failedCommands.set(attempt, [...(failedCommands.get(attempt) ?? []), command].slice(-FAILED_KEPT_MAX));
    });
  });
}

/** Return the settlement that replaces the failure of an attempt or step, if the worker's stop caused it. */
export async function excuseFailure(
  attempt: RunningAttempt,
  error: unknown,
  step?: Operation,
): Promise<Settlement | undefined> {
  const failedMs = performance.now();
  // A signal that came during `spawnSync` is noticed in the next iteration of the event loop.
  await setImmediate();
  await setImmediate();
  const commands = commandsOf(attempt, step);
  if ([...originsOf(error)].some(isKilledSyncCommand))
    commands.push({ isKilled: true, startedMs: 0, endedMs: failedMs });
  const { drainBeganMs } = attempt.owner;
  // A command may catch the signal and exit with any status, as ffmpeg does.
  const hasEndedAtStop = commands.some(
    (each) => each.startedMs < drainBeganMs && Math.abs(each.endedMs - drainBeganMs) < SPREAD_MS,
  );
  const isSignalPending = drainBeganMs > failedMs && attempt.owner.isSignalled;
  return hasEndedAtStop || isSignalPending ? requeued(attempt) : excuseKilled(attempt, commands);
}

/** Likewise for a step that has returned, perhaps with the partial output of a command. */
export function excuseResult(attempt: RunningAttempt, step: Operation): Promise<Settlement | undefined> {
  return excuseKilled(attempt, commandsOf(attempt, step));
}

async function excuseKilled(
  attempt: RunningAttempt,
  commands: FailedCommand[],
): Promise<Settlement | undefined> {
  const killed = commands.findLast((each) => each.isKilled);
  if (!killed) return undefined;
  const untilMs = killed.endedMs + SPREAD_MS;
  while (!attempt.owner.isDraining && performance.now() < untilMs) await pause(POLL_MS);
  return attempt.owner.drainBeganMs < untilMs ? requeued(attempt) : undefined;
}

function commandsOf(attempt: RunningAttempt, step: Operation | undefined): FailedCommand[] {
  return (failedCommands.get(attempt) ?? []).filter((each) => !step || each.step?.ancestry.includes(step));
}

/** A shell reports a signal as 128 plus its number. */
function isKilled({ status, signal }: { status?: unknown; signal?: unknown }): boolean {
  return [...STOP_SIGNALS, "SIGKILL" as const].some(
    (name) => signal === name || status === 128 + constants.signals[name],
  );
}

/** Node announces no synchronous command, but the error of `execSync` describes it. A `code` means Node killed it. */
function isKilledSyncCommand(error: unknown): boolean {
  return (
    error instanceof Error && "pid" in error && "status" in error && !("code" in error) && isKilled(error)
  );
}

/** A task that signals its own workers must end, and the broker excuses only so many lost leases. */
function requeued(attempt: RunningAttempt): Settlement {
  const error = "it was cut short by the signal that stopped its worker; this uses no retry";
  attempt.warn("task_requeued", `the task is requeued: ${error}`);
  const freeAttempts = attempt.delivery.attempt - 1 - Math.max(attempt.delivery.failures, 0);
  return { cause: freeAttempts < DRAIN_KILLS_MAX ? Cause.RELEASED : Cause.LEASE_LOST, error, delayMs: 0 };
}
