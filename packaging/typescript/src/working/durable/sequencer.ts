/**
 * Gives a run's code its outcomes one at a time, so that a replay can use the same order. It does no I/O.
 *
 * A *turn* lasts until the microtask queue is empty, which is when the code has reacted to an outcome as far as it
 * can. What comes next is, in this order:
 *
 * 1. the start of a step's function, which is not a turn;
 * 2. nothing, while a request is held, because its reply may bring an earlier outcome;
 * 3. the outcome with the lowest position, once it is saved;
 * 4. the oldest outcome of a wait that has no position yet;
 * 5. `onIdle`.
 */

import type { Step } from "../../generated/messages.js";
import { onAbort } from "../../waiting.js";

/** For an outcome without a position, such as a compensation. It comes before any other branch gets one. */
export const AT_ONCE = 0;

/** The second number breaks ties. */
type Rank = readonly [number, number];

interface Entry {
  rank: Rank;
  isReady: boolean;
  give: () => void;
}

export class Sequencer {
  /** Tells apart the stretches of code that the event loop may run in any order. */
  burst = 0;
  isInTurn = false;
  readonly #starts: (() => void)[] = [];
  readonly #placed: Entry[] = [];
  readonly #arrived: Entry[] = [];
  #holds = 0;
  #isScheduled = false;

  constructor(readonly onIdle: () => void) {}

  /** Resolves when the code that is running now has got as far as it can. */
  start(): Promise<void> {
    this.schedule();
    return new Promise((resolve) => this.#starts.push(resolve));
  }

  async hold<T>(request: Promise<T>): Promise<T> {
    this.#holds++;
    try {
      return await request;
    } finally {
      this.#holds--;
      this.schedule();
    }
  }

  /** Wait for the turn at a position. */
  turn(position: number): Promise<void> {
    return this.#enqueue(this.#placed, [position, 0], undefined, undefined);
  }

  /** Like `turn`, but no later turn comes until `saving` has settled, whose outcome it passes on. */
  async turnAfter<T>(position: number, saving: Promise<T>): Promise<T> {
    await this.#enqueue(this.#placed, [position, 0], saving, undefined);
    return saving;
  }

  /** Wait for the turn of an outcome that has no position. Signals of one millisecond keep their order. */
  arrival({ endedMs, arrival }: Step, signal: AbortSignal): Promise<void> {
    return this.#enqueue(this.#arrived, [endedMs, arrival], undefined, signal);
  }

  /** Look for the next thing to do once the microtask queue is empty. */
  schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    afterMicrotasks(() => this.#advance());
  }

  #enqueue(
    queue: Entry[],
    rank: Rank,
    saving: Promise<unknown> | undefined,
    signal: AbortSignal | undefined,
  ): Promise<void> {
    this.schedule();
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const give = (): void => {
        stopListening?.();
        resolve();
      };
      const entry = { rank, isReady: !saving, give };
      const comesFirst = (each: Entry): boolean => (each.rank[0] - rank[0] || each.rank[1] - rank[1]) <= 0;
      queue.splice(queue.findLastIndex(comesFirst) + 1, 0, entry);
      const onSaved = (): void => {
        entry.isReady = true;
        this.schedule();
      };
      saving?.then(onSaved, onSaved);
      const stopListening =
        signal &&
        onAbort(signal, () => {
          queue.splice(queue.indexOf(entry), 1);
          reject(signal.reason);
        });
    });
  }

  #advance(): void {
    this.#isScheduled = this.isInTurn = false;
    this.burst++;
    const queue = this.#placed.length ? this.#placed : this.#arrived;
    if (this.#starts.length) {
      this.#starts.shift()?.();
      this.schedule();
    } else if (!this.#holds && queue[0]?.isReady) {
      this.isInTurn = true;
      queue.shift()?.give();
      this.schedule();
    } else if (!this.#holds && !queue.length) {
      this.onIdle();
    }
  }
}

/** A tick that a microtask asks for runs once there are no more microtasks. */
export function afterMicrotasks(callback: () => void): void {
  queueMicrotask(() => process.nextTick(callback));
}
