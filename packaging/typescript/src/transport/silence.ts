/**
 * Decides when a program pings a silent node, and when it leaves it. It does no I/O. `tq/client/silence.py`
 * states the rules, and `tests/conformance/vectors/silence.json` holds Python and this module to the same cases.
 *
 * Node cannot see whether its send buffer drains. A large request therefore gets extra time, during which a
 * second connection, the probe, tells a slow link from a dead host.
 */

const CHECKS_AFTER_PING = 2;
/** A request gets another quarter of `answerMs` for this many bytes. */
const BYTES_PER_QUARTER = 128 * 1024;

/** How long a connection may be silent. */
export interface Timeouts {
  /** The silence before a ping. */
  pingMs: number;
  /** The time that the node then has to send anything. */
  answerMs: number;
  /** The silence before a ping while nothing is awaited. */
  idleMs: number;
  /** Whether the first two also apply while nothing is awaited. */
  countsWhileIdle: boolean;
}

/** With several addresses they are short, so that a worker leaves a hung leader while it still has its leases. */
export function timeoutsFor(addressCount: number): Timeouts {
  const [pingMs, answerMs] = addressCount > 1 ? [1_500, 2_000] : [4_500, 6_000];
  return { pingMs, answerMs, idleMs: Infinity, countsWhileIdle: true };
}

export type Awaited = "nothing" | "push" | "reply";
export type Action = "wait" | "ping" | "probe" | "leave";

/** What a check needs to know about the requests that have no reply. */
export interface Unanswered {
  /** The size of the largest. */
  uploadBytes: number;
}

/** Follows the silence of one connection, which calls `check` at `dueMs`. Any method may move that time. */
export class Silence {
  #awaited: Awaited = "nothing";
  #silentChecks = 0;
  #extraMs = 0;
  #timeoutDueMs = Infinity;
  #idleDueMs = Infinity;

  constructor(
    readonly timeouts: Timeouts,
    nowMs: number,
  ) {
    this.heard(nowMs, "nothing");
  }

  get dueMs(): number {
    return Math.min(this.#timeoutDueMs, this.#idleDueMs);
  }

  /** Whether only a large request still keeps the connection open. */
  get isOverdue(): boolean {
    return this.#silentChecks > CHECKS_AFTER_PING;
  }

  /** Record that data has arrived, and what is still awaited after it. */
  heard(nowMs: number, awaited: Awaited): void {
    const { pingMs, idleMs, countsWhileIdle } = this.timeouts;
    const isIdle = awaited === "nothing";
    this.#awaited = awaited;
    this.#silentChecks = 0;
    this.#extraMs = 0;
    this.#timeoutDueMs = isIdle && !countsWhileIdle ? Infinity : nowMs + pingMs;
    this.#idleDueMs = isIdle ? nowMs + idleMs : Infinity;
  }

  /** Record that a request has begun. */
  expect(nowMs: number): void {
    if (this.#awaited === "reply") return;
    this.#awaited = "reply";
    this.#idleDueMs = Infinity;
    if (!this.timeouts.countsWhileIdle && !this.#silentChecks)
      this.#timeoutDueMs = nowMs + this.timeouts.pingMs;
  }

  /** Return what to do now. */
  check(nowMs: number, { uploadBytes }: Unanswered): Action {
    if (nowMs >= this.#timeoutDueMs) {
      this.#silentChecks++;
      this.#timeoutDueMs = nowMs + this.timeouts.answerMs / CHECKS_AFTER_PING;
      if (this.isOverdue) return this.#allowUpload(nowMs, uploadBytes);
      if (this.#silentChecks === 1) return this.#ping(nowMs);
    }
    return nowMs >= this.#idleDueMs ? this.#ping(nowMs) : "wait";
  }

  /** Say why the node is left, in words that follow its address. */
  explain(): string {
    return "has stopped answering";
  }

  #ping(nowMs: number): Action {
    this.expect(nowMs);
    return "ping";
  }

  #allowUpload(nowMs: number, bytes: number): Action {
    const { pingMs, answerMs } = this.timeouts;
    const quarters = Math.floor(bytes / BYTES_PER_QUARTER);
    const stepMs = Math.min((quarters * answerMs) / 4 - this.#extraMs, pingMs + answerMs);
    if (stepMs <= 0) return "leave";
    this.#extraMs += stepMs;
    this.#timeoutDueMs = nowMs + stepMs;
    return "probe";
  }
}
