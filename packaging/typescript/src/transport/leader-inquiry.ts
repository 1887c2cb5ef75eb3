/**
 * Decides whom to ask whether a silent node has been replaced as leader, and judges the answers. It does no I/O.
 * To ask is to connect, because a cluster node's WELCOME names the leader that it hears. `tq/dialling/silence.py`
 * states the rules.
 */

import type { Welcomed } from "../generated/messages.js";
import type { Dial, Route } from "./routes.js";

/** The silence before a ping, and again before the first question. Together they last about one election. */
const [PATIENCE_MS, PATIENCE_MS_MAX] = [400, 3_200];
const FALSE_ALARM_MEMORY_MS = 60_000;
/** The pause after an answer that names no leader. */
const [PAUSE_MS, PAUSE_MS_MAX] = [50, 800];
/** The time that TCP gets. The whole attempt gets twice as much. */
const [REACH_MS, REACH_MS_MAX] = [250, 1_000];

export type Leadership = Pick<Welcomed, "term" | "address" | "leader">;

/** The questions of one connection to a cluster's node. */
export class LeaderInquiry {
  /** Where to find the new leader, once an answer has named one. */
  successor = "";
  readonly #routes: readonly Route[];
  #turn = 0;
  #patienceMs = PATIENCE_MS;
  #patientUntilMs = 0;
  #pauseMs = PAUSE_MS;
  #reachMs = REACH_MS;
  #lateCount = 0;

  /** It takes the attempt that opened the connection, and the node's answer. */
  constructor(
    readonly own: Dial,
    readonly welcome: Leadership,
  ) {
    const others = own.listed.filter(({ address }) => address.text !== own.route.address.text);
    this.#routes = others.length ? others : own.listed; // the only address may lead to other nodes too
  }

  /** Return nothing if there is nobody to ask, or the node is a single broker. */
  static of(own: Dial, welcome: Leadership): LeaderInquiry | undefined {
    return own.listed.length && welcome.address ? new LeaderInquiry(own, welcome) : undefined;
  }

  patienceMs(nowMs: number): number {
    return nowMs < this.#patientUntilMs ? this.#patienceMs : PATIENCE_MS;
  }

  /** Forget the questions about an earlier silence. */
  begin(): void {
    this.successor = "";
    this.#pauseMs = PAUSE_MS;
    this.#reachMs = REACH_MS;
    this.#lateCount = 0;
  }

  nextQuestion(): Dial {
    const route = this.#routes[this.#turn % this.#routes.length] ?? this.own.route;
    if (this.own.reached) route.demote(this.own.reached);
    const reachMs = this.#reachMs;
    return { route, reachMs, connectMs: 2 * reachMs, isListed: true, listed: [], endpoints: [] };
  }

  /** Record how a question ended, and return the pause before the next step. */
  judge(dial: Dial, answer: Leadership | undefined, nowMs: number): number {
    if (!answer) return this.#noteFailure(dial);
    this.#lateCount = 0;
    if (!answer.leader) {
      // An election has begun, or the node is cut off.
      this.#moveOn(dial);
      return this.#nextPauseMs();
    }
    if (answer.term > this.welcome.term && answer.leader !== this.welcome.address) {
      // One of several addresses is surely in reach. The only one may pick the silent node next time.
      const isFound = answer.leader === answer.address && this.own.listed.length > 1;
      this.successor = isFound ? dial.route.address.text : answer.leader;
      return 0;
    }
    this.#patienceMs = Math.min(2 * this.patienceMs(nowMs), PATIENCE_MS_MAX);
    this.#patientUntilMs = nowMs + FALSE_ALARM_MEMORY_MS;
    return this.#patienceMs;
  }

  #noteFailure(dial: Dial): number {
    this.#moveOn(dial);
    const isSilent = dial.failure === "silent";
    if (isSilent || dial.reached) this.#lateCount++;
    if (this.#lateCount > this.#routes.length) {
      // A slow link is now likelier than so many lost hosts.
      this.#lateCount = 0;
      this.#reachMs = Math.min(2 * this.#reachMs, REACH_MS_MAX);
    }
    return isSilent ? 0 : this.#nextPauseMs();
  }

  #moveOn(dial: Dial): void {
    this.#turn++;
    const endpoint = dial.reached ?? dial.endpoints[0]?.address;
    if (endpoint) dial.route.demote(endpoint);
  }

  #nextPauseMs(): number {
    const pauseMs = this.#pauseMs;
    this.#pauseMs = Math.min(2 * pauseMs, PAUSE_MS_MAX);
    return pauseMs;
  }
}
