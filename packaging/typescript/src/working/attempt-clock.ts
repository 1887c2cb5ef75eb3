/** The timeout of an attempt, which leaves out the time that it waits for the object store. */

import { startTimer } from "../durations.js";

/** While a transfer lasts, an attempt that is due is extended by at least this much at a time. */
const EXTEND_MS = 1_000;

export class AttemptClock {
  stop: () => void;
  #transfers = 0;
  #sinceMs = 0;
  #owedMs = 0;

  constructor(
    timeoutMs: number,
    readonly owner: { onTimeout(): void; onExtended(ms: number): void },
  ) {
    this.stop = startTimer(() => this.#onDue(), timeoutMs);
  }

  without<T>(transfer: Promise<T>): Promise<T> {
    this.#count(1);
    return transfer.finally(() => this.#count(-1));
  }

  #count(change: number): void {
    const nowMs = performance.now();
    if (this.#transfers) this.#owedMs += nowMs - this.#sinceMs;
    this.#transfers += change;
    this.#sinceMs = nowMs;
  }

  #onDue(): void {
    this.#count(0);
    const ms = Math.ceil(Math.max(this.#owedMs, this.#transfers && EXTEND_MS));
    if (!ms) {
      this.owner.onTimeout();
      return;
    }
    this.#owedMs -= ms;
    this.stop = startTimer(() => this.#onDue(), ms);
    this.owner.onExtended(ms);
  }
}
