/**
 * Decides when a program pings a silent node, asks another about it, or leaves it. It does no I/O.
 * `tq/dialling/silence.py` states the rules, and `tests/conformance/vectors/silence.json` holds Python and this
 * module to the same cases.
 *
 * Node cannot see whether its send buffer drains. A large request therefore gets extra time, during which a
 * second connection, the probe, tells a slow link from a dead host.
 */

import type { Leadership, LeaderInquiry } from "./leader-inquiry.js";
import type { Dial } from "./routes.js";

const CHECKS_AFTER_PING = 2;
/** The time between pings while a node answers them, and between checks while an unsafe request has no reply. */
const REPEAT_MS = 1_000;
/** The silence before an idle connection to a cluster's node is pinged. A worker waits for tasks on it. */
const CLUSTER_IDLE_MS = 1_500;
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
export function timeoutsFor(addressCount: number, isCluster: boolean): Timeouts {
  const [pingMs, answerMs] = addressCount > 1 ? [1_500, 2_000] : [4_500, 6_000];
  return { pingMs, answerMs, idleMs: isCluster ? CLUSTER_IDLE_MS : Infinity, countsWhileIdle: true };
}

export type Awaited = "nothing" | "push" | "reply";
export type Action = "wait" | "ping" | "ask" | "probe" | "leave";

/** What a check needs to know about the requests that have no reply. */
export interface Unanswered {
  /** The size of the largest. */
  uploadBytes: number;
  /** Whether every one could be sent again. */
  isRepeatable: boolean;
}

/** Follows the silence of one connection, which calls `check` at `dueMs`. Any method may move that time. */
export class Silence {
  /** After "ask", the attempt whose result `answered` awaits. Data from the node withdraws it. */
  question: Dial | undefined;
  #awaited: Awaited = "nothing";
  #hasPinged = false;
  #silentChecks = 0;
  #extraMs = 0;
  #timeoutDueMs = Infinity;
  #idleDueMs = Infinity;
  #inquiryDueMs = Infinity;

  constructor(
    readonly timeouts: Timeouts,
    nowMs: number,
    readonly inquiry?: LeaderInquiry,
  ) {
    this.heard(nowMs, "nothing");
  }

  get dueMs(): number {
    return Math.min(this.#timeoutDueMs, this.#idleDueMs, this.#inquiryDueMs);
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
    this.#inquiryDueMs = isIdle ? Infinity : nowMs + this.#patienceMs(nowMs);
    if (this.#hasPinged) {
      this.inquiry?.begin();
      this.#inquiryDueMs = Math.max(this.#inquiryDueMs, nowMs + REPEAT_MS);
    }
    this.#hasPinged = false;
    this.question = undefined;
  }

  /** Record that a request has begun. */
  expect(nowMs: number): void {
    if (this.#awaited === "reply") return;
    this.#awaited = "reply";
    this.#idleDueMs = Infinity;
    this.#inquiryDueMs = nowMs + this.#patienceMs(nowMs);
    if (!this.timeouts.countsWhileIdle && !this.#silentChecks)
      this.#timeoutDueMs = nowMs + this.timeouts.pingMs;
  }

  /** Return what to do now. */
  check(nowMs: number, { uploadBytes, isRepeatable }: Unanswered): Action {
    if (nowMs >= this.#timeoutDueMs) {
      this.#silentChecks++;
      this.#timeoutDueMs = nowMs + this.timeouts.answerMs / CHECKS_AFTER_PING;
      if (this.isOverdue) return this.#allowUpload(nowMs, uploadBytes);
      if (this.#silentChecks === 1) return this.#ping(nowMs);
    }
    if (nowMs >= this.#idleDueMs) return this.#ping(nowMs);
    return nowMs >= this.#inquiryDueMs && this.inquiry
      ? this.#inquire(this.inquiry, nowMs, isRepeatable)
      : "wait";
  }

  /** Record the result of a question: a WELCOME, or nothing if it failed. */
  answered(question: Dial, answer: Leadership | undefined, nowMs: number): void {
    if (question !== this.question || !this.inquiry) return;
    this.question = undefined;
    this.#inquiryDueMs = nowMs + this.inquiry.judge(question, answer, nowMs);
  }

  /** Say why the node is left, in words that follow its address. */
  explain(): string {
    return `has stopped answering${this.inquiry?.successor ? ", and had been replaced as leader" : ""}`;
  }

  #patienceMs(nowMs: number): number {
    return this.inquiry?.patienceMs(nowMs) ?? Infinity;
  }

  #ping(nowMs: number): Action {
    if (!this.#hasPinged) {
      this.#hasPinged = true;
      if (this.#awaited === "nothing") this.expect(nowMs);
      this.#awaited = "reply";
      this.#inquiryDueMs = nowMs + this.#patienceMs(nowMs);
    }
    return "ping";
  }

  #inquire(inquiry: LeaderInquiry, nowMs: number, isRepeatable: boolean): Action {
    if (!this.#hasPinged) return this.#ping(nowMs);
    if (inquiry.successor) {
      this.#inquiryDueMs = nowMs + REPEAT_MS;
      return isRepeatable ? "leave" : "wait";
    }
    this.#inquiryDueMs = Infinity;
    this.question = inquiry.nextQuestion();
    return "ask";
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
