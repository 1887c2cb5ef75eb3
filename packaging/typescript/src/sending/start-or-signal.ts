/**
 * Gives a signal to the task that holds a unique key, which the sender finds or starts.
 *
 * A task that has closed or ended refuses the signal. The sender then waits for it to end and tries again, so an
 * accepted signal always belongs to a task that can still receive it.
 */

import { InvalidStatus, PermissionDenied, TaskNotFound, TimeoutError } from "../errors.js";
import { pause, within } from "../waiting.js";
import type { OutgoingSignal } from "./asking.js";

/** The wait for a closed task is cut into pieces, because the task may continue as new instead of ending. */
const [WAIT_FIRST_MS, WAIT_MS_MAX] = [20, 1_000];
/** After this many tasks have ended before the signal came, the sender pauses before it starts another. */
const QUICK_STARTS_MAX = 3;

/**
 * Return the task that has accepted the signal. Rejects with InvalidStatus if none can start in time.
 * @internal
 */
export async function startOrSignal<Started extends { id: string }>(
  start: () => Promise<Started>,
  outgoing: OutgoingSignal,
  sendTo = (id: string): Promise<void> => outgoing.sendTo(id),
): Promise<Started> {
  await outgoing.store();
  const endedIds = new Set<string>();
  for (let waitMs = WAIT_FIRST_MS; ; waitMs = Math.min(2 * waitMs, WAIT_MS_MAX)) {
    const task = await start();
    try {
      await sendTo(task.id);
      return task;
    } catch (error) {
      if (!(error instanceof InvalidStatus || error instanceof TaskNotFound)) throw error;
      if (endedIds.has(task.id))
        throw new InvalidStatus(`${error.message}, and its uniqueTtl keeps another task from starting`);
      if (!outgoing.leftMs) {
        const seconds = outgoing.timeoutMs / 1000;
        throw new InvalidStatus(
          `${error.message}, and no other task could start within ${seconds} s; that one must end first`,
        );
      }
    }
    if (!(await endsWithin(task.id, Math.min(waitMs, outgoing.leftMs), outgoing))) continue;
    endedIds.add(task.id);
    if (endedIds.size > QUICK_STARTS_MAX)
      await pause(Math.min(waitMs, outgoing.leftMs), outgoing.options.signal);
  }
}

async function endsWithin(id: string, ms: number, { sender, options }: OutgoingSignal): Promise<boolean> {
  const late = new TimeoutError();
  const { ended, stop } = sender.watches.watch(id);
  try {
    await within(ended, ms, () => late, options.signal).finally(stop);
    return true;
  } catch (error) {
    if (error instanceof TaskNotFound) return true;
    // A key that may only submit cannot wait.
    if (error instanceof PermissionDenied) await pause(ms, options.signal);
    else if (error !== late) throw error;
    return false;
  }
}
