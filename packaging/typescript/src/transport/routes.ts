/** What a program knows about one address, and one attempt to connect to it. It does no I/O. */

import type { Address } from "./settings.js";

/** The answer of a lookup that took this long is kept, because the attempt that began it may have given up. */
const SLOW_LOOKUP_MS = 250;
/** Covers one search for the leader. */
const KEEP_ANSWER_MS = 30_000;
const DEMOTED_MAX = 64;

/** One IP address of a name. */
export interface Endpoint {
  address: string;
  family: number;
}

/** One attempt to connect. The selector sets its limit, and the dialler records what happened. */
export interface Dial {
  readonly route: Route;
  /** A shorter timeout for TCP, because there is another address to try. */
  readonly reachMs: number;
  /** False for an address that only a follower named, whose lookup gets only `reachMs`. */
  readonly isListed: boolean;
  /** The program's configured addresses, where it can ask who leads if this node falls silent. */
  readonly listed: readonly Route[];
  /** Whether TCP is tried again beside an unanswered try, because this is the program's only address. */
  readonly isRepeated?: boolean;
  /** A shorter timeout for TCP, TLS and the handshake together. */
  readonly connectMs?: number;
  /** The lookup's answer, in the order in which to try it. */
  endpoints: Endpoint[];
  /** The IP address that accepted the TCP connection. */
  reached?: string | undefined;
  /** The lookup or TCP got no answer in time, or the node's certificate did not verify. */
  failure?: "silent" | "untrusted";
  /** Where to find the new leader, if the connection was left because there is one. */
  successor?: string;
}

/** The endpoints behind one address, and the order in which to try them. */
export class Route {
  /** The running lookup. It outlives the attempt that began it. */
  lookup: Promise<Endpoint[]> | undefined;
  #kept: { found: Endpoint[]; untilMs: number } | undefined;
  #demoted: string[] = [];

  constructor(readonly address: Address) {}

  /** Keep the answer of a slow lookup. A quick one is repeated, so that a changed address is noticed. */
  lookedUp(found: Endpoint[], beganMs: number, nowMs: number): void {
    if (nowMs - beganMs >= SLOW_LOOKUP_MS) this.#kept = { found, untilMs: nowMs + KEEP_ANSWER_MS };
  }

  kept(nowMs: number): Endpoint[] | undefined {
    return this.#kept && nowMs < this.#kept.untilMs ? this.#kept.found : undefined;
  }

  forgetAnswer(): void {
    this.#kept = undefined;
  }

  /** Try this IP address last from now on. */
  demote(address: string): void {
    this.#demoted = [...this.#demoted.filter((each) => each !== address), address].slice(-DEMOTED_MAX);
  }

  /** Sort an answer: first in the resolver's order, and then the demoted endpoints, oldest first. */
  inOrder(found: Endpoint[]): Endpoint[] {
    return [...found].sort((a, b) => this.#demoted.indexOf(a.address) - this.#demoted.indexOf(b.address));
  }
}
