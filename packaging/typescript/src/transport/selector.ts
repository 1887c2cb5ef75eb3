/**
 * Decides which node to try next, and for how long. It does no I/O. `tq/dialling/DESIGN.md` states the rules,
 * and `tests/conformance/vectors/dialling.json` holds Python and this module to the same cases.
 */

import { BrokerUnavailable, NotLeader, type TqError } from "../errors.js";
import { type Dial, Route } from "./routes.js";
import { type Address, parseAddress } from "./settings.js";

/** How long an address first gets to answer, if there is another to try. A dead host never refuses. */
const FIRST_TRY_MS = 500;
/** The same for a leader that is not among the configured addresses, and may be behind a proxy. */
const HINT_TRY_MS = 400;
const DOUBLINGS_MAX = 4;
const MEMORY_MS = 60_000;
/** An unreachable leader is tried again after this many redirects to it, or this long. */
const [ROUND_SKIPS_MAX, ROUND_MS] = [12, 1_000];
const RECORDS_MAX = 128;

interface History {
  route: Route;
  /** Attempts that got no answer, since the last that did. */
  silences: number;
  problem: string;
  failedAtMs: number;
  /** How many more redirects to this unlisted address are not followed. */
  skips: number;
}

export class NodeSelector {
  readonly #histories = new Map<string, History>();
  #turn = 0;
  /** The node that a redirect has just named. */
  #leader: Address | undefined;
  /** The endpoints whose certificate did not verify, since any node last answered. */
  readonly #distrusted = new Set<string>();

  constructor(
    readonly addresses: readonly Address[],
    readonly nowMs: () => number,
  ) {}

  nextDial(): Dial {
    // eslint-disable-next-line @typescript-eslint/no-unnecessary-type-assertion -- tsc needs it
    const address = this.#leader ?? (this.addresses[this.#turn % this.addresses.length] as Address);
    const { route, silences } = this.#history(address);
    const isListed = this.#position(address) >= 0;
    let reachMs = Infinity;
    if (!isListed) reachMs = HINT_TRY_MS * 2 ** Math.min(silences, DOUBLINGS_MAX);
    else if (this.addresses.length > 1 && silences < DOUBLINGS_MAX) reachMs = FIRST_TRY_MS * 2 ** silences;
    const routes = this.addresses.map((each) => this.#history(each).route);
    const turn = this.#turn % routes.length;
    const listed = [...routes.slice(turn), ...routes.slice(0, turn)];
    const isRepeated = isListed && this.addresses.length === 1;
    return { route, reachMs, isListed, isRepeated, listed, endpoints: [] };
  }

  /** Record that the node completed the handshake. */
  answered({ route }: Dial): void {
    Object.assign(this.#history(route.address), { silences: 0, problem: "", skips: 0 });
    this.#distrusted.clear();
  }

  /**
   * Move on from a node, to the leader if one is named, and return the error to act on. An untrusted
   * certificate becomes BrokerUnavailable while another node may still serve the call.
   */
  leave(dial: Dial, error: TqError): TqError {
    const { address } = dial.route;
    const position = this.#position(address);
    const history = this.#history(address);
    history.problem = describe(address, error);
    history.failedAtMs = this.nowMs();
    if (dial.failure === "silent") history.silences++;
    if (position < 0 && !dial.reached) history.skips = ROUND_SKIPS_MAX;
    // Node gives up on each endpoint but the last early, so another one should be last next time.
    const endpoint = dial.reached ?? dial.endpoints[0]?.address;
    if (endpoint) dial.route.demote(endpoint);

    const isPassedOver = dial.failure === "untrusted" && this.#passesOver(dial);
    this.#leader = this.#leaderToFollow(dial.successor ?? error.leader, address);
    if (position >= 0) this.#turn = this.#leader ? position : position + 1;
    return isPassedOver ? new BrokerUnavailable(error.message, { cause: error }) : error;
  }

  /** Add to an unavailability error what went wrong at each other address. */
  explained(error: TqError): TqError {
    if (!(error instanceof BrokerUnavailable)) return error;
    const recent = [...this.#histories.values()].filter((each) => this.nowMs() - each.failedAtMs < MEMORY_MS);
    return withDetails(
      error,
      recent.map(({ problem }) => problem),
    );
  }

  #passesOver({ route, reached, endpoints }: Dial): boolean {
    const endpoint = `${reached ?? ""} ${route.address.port}`;
    const isFirst = !this.#distrusted.has(endpoint);
    this.#distrusted.add(endpoint);
    // No other node can stand in for the leader.
    return isFirst && !this.#leader && (this.addresses.length > 1 || endpoints.length > 1);
  }

  #leaderToFollow(leader: string | undefined, from: Address): Address | undefined {
    if (!leader || leader === from.text) return undefined;
    const address = parseAddress(leader);
    const history = this.#history(address);
    if (!history.skips || this.nowMs() - history.failedAtMs >= ROUND_MS) return address;
    history.skips--;
    return undefined;
  }

  #position(address: Address): number {
    return this.addresses.findIndex(({ text }) => text === address.text);
  }

  #history(address: Address): History {
    let history = this.#histories.get(address.text);
    if (!history) {
      if (this.#histories.size >= RECORDS_MAX) this.#histories.clear();
      history = { route: new Route(address), silences: 0, problem: "", failedAtMs: -Infinity, skips: 0 };
      this.#histories.set(address.text, history);
    }
    if (this.nowMs() - history.failedAtMs >= MEMORY_MS) history.silences = 0;
    return history;
  }
}

/** Return a copy of the error with those details that its message lacks. Several calls may share the original. */
export function withDetails(error: TqError, details: string[]): TqError {
  const missing = details.filter((each) => !error.message.includes(each));
  if (!missing.length) return error;
  const message = [error.message, ...missing].join("; ");
  return Object.assign(new (error.constructor as typeof TqError)(message, { cause: error.cause }), error);
}

function describe(address: Address, error: TqError): string {
  if (error instanceof NotLeader) return `${address.text} is not the leader`;
  return error.message.includes(address.host) ? error.message : `${address.text}: ${error.message}`;
}
