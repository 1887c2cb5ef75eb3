/**
 * The timeout of an attempt. It counts from the last saved step, and leaves out warm waits and the time that the
 * attempt waits for the object store.
 */

import { startTimer } from "../durations.js";

/** While a transfer lasts, an attempt that is due is extended by at least this much at a time. */
const EXTEND_MS = 1_000;
/** The slack of a lease covers a timeout that has moved by this much. */
const SLACK_MS = 1_000;
/** One extension of a lease covers all the warm waits that begin within this time. */
const RENEWAL_MS = 300_000;
/** Outlasts the detection of a lost worker, so that its wait does not become a timeout. */
const DETECTION_MS = 120_000;

export class AttemptClock {
  #stopTimer: (() => void) | undefined;
  #leasedMs: number;
  #transfers = 0;
  #sinceMs = 0;
  #owedMs = 0;

  constructor(
    readonly timeoutMs: number,
    readonly owner: { onTimeout(): void; onExtended(ms: number): void },
  ) {
    this.#stopTimer = startTimer(() => this.#onDue(), timeoutMs);
    this.#leasedMs = performance.now() + timeoutMs;
  }

  stop(): void {
    this.#stopTimer?.();
    this.#stopTimer = undefined;
  }

  /** Start the timeout afresh. */
  restart(): void {
    this.#count(0);
    this.#owedMs = 0;
    this.#setDue(this.timeoutMs, 0, this.timeoutMs / 10);
  }

  /** Stop the timeout for at most this long. Call `restart` after the wait. */
  allowWait(ms: number): void {
    this.#setDue(ms + this.timeoutMs, DETECTION_MS, RENEWAL_MS);
  }

  without<T>(transfer: Promise<T>): Promise<T> {
    this.#count(1);
    return transfer.finally(() => this.#count(-1));
  }

  /** The lease must last `spareMs` longer. If that takes an extension, it adds `renewalMs`. */
  #setDue(ms: number, spareMs: number, renewalMs: number): void {
    if (!this.#stopTimer) return;
    this.#stopTimer();
    this.#stopTimer = startTimer(() => this.#onDue(), ms);
    const untilMs = performance.now() + ms + spareMs;
    if (untilMs - this.#leasedMs <= SLACK_MS) return;
    this.#leasedMs = untilMs + renewalMs;
    this.owner.onExtended(Math.ceil(ms + spareMs + renewalMs));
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
    this.#setDue(ms, 0, 0);
  }
}
