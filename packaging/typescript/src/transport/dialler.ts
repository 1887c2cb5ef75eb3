/** Carries out a `Dial`: the lookup and TCP each have their own timeout. */

import dns from "node:dns";
import net from "node:net";
import tls from "node:tls";

import { BrokerUnavailable } from "../errors.js";
import type { Dial, Endpoint, Route } from "./routes.js";

/** For TCP, TLS and tq's handshake together. It starts after the lookup. */
const CONNECT_MS = 5_000;
const LOOKUP_MS_MAX = 30_000;
/** Allows for a queue of several seconds on a link that an upload has filled. */
const PROBE_MS = 10_000;

/** Opens one socket, and calls `onLate` if a step takes too long before `finish`. */
export class Dialler {
  readonly socket: net.Socket;
  #stopTimer: (() => void) | undefined;
  readonly #connectMs: number;
  #deadlineMs = Infinity;
  #isFinished = false;

  constructor(
    readonly dial: Dial,
    secure: tls.ConnectionOptions | undefined,
    readonly onLate: (error: BrokerUnavailable) => void,
  ) {
    const { host, port } = dial.route.address;
    this.#connectMs = dial.connectMs ?? CONNECT_MS;
    const family = net.isIP(host);
    if (family) this.#found([{ address: host, family }]);
    else this.#allow(Math.min(dial.reachMs + (dial.isListed ? this.#connectMs : 0), LOOKUP_MS_MAX));
    const lookup: net.LookupFunction = (_, options, callback) => {
      lookUp(dial.route, secure?.lookup ?? dns.lookup, options).then(
        (found) => {
          this.#found(found);
          const [first] = dial.endpoints;
          if (options.all || !first) callback(null, dial.endpoints);
          else callback(null, first.address, first.family);
        },
        (error: unknown) => callback(error as NodeJS.ErrnoException, []),
      );
    };
    this.socket = secure
      ? tls.connect({ servername: family ? undefined : host, ...secure, host, port, lookup })
      : net.connect({ host, port, lookup });
    this.socket.once("connect", () => {
      dial.reached = this.socket.remoteAddress;
      this.#allow(this.#deadlineMs - performance.now());
    });
  }

  /** Call it when the handshake has ended, in whatever way. */
  finish(): void {
    this.#isFinished = true;
    this.#stopTimer?.();
    const { endpoints, reached, route } = this.dial;
    if (endpoints.length && !reached) route.forgetAnswer(); // the node may have moved
  }

  #found(endpoints: Endpoint[]): void {
    this.dial.endpoints = this.dial.route.inOrder(endpoints);
    this.#deadlineMs = performance.now() + this.#connectMs;
    // Node tries the endpoints in turn, and the last should get `reachMs` too.
    const staggerMs = net.getDefaultAutoSelectFamilyAttemptTimeout() * (endpoints.length - 1);
    this.#allow(Math.min(this.dial.reachMs + staggerMs, this.#connectMs));
  }

  /** Start the timeout of the next step. */
  #allow(ms: number): void {
    this.#stopTimer?.();
    if (this.#isFinished) return;
    this.#stopTimer = afterPolling(ms, () => {
      if (!this.dial.reached) this.dial.failure = "silent";
      this.onLate(lateError(this.dial));
    });
  }
}

/** Return the error that names the step for which an attempt is still waiting. */
export function lateError({ route: { address }, endpoints, reached }: Dial): BrokerUnavailable {
  if (reached) {
    const hint = "is it a tq broker? Redis also uses port 6379";
    return new BrokerUnavailable(`${address.text} did not answer in time; ${hint}`);
  }
  const tried = endpoints.map((each) => each.address).join(", ");
  if (!tried) return new BrokerUnavailable(`the DNS lookup of ${address.host} did not finish in time`);
  const detail = tried === address.host ? "" : ` (tried ${tried})`;
  return new BrokerUnavailable(`cannot reach ${address.text} in time${detail}`);
}

/** Whether the host of an open connection still accepts or refuses a new one. */
export function isHostUp({ route, reached }: Dial, signal: AbortSignal): Promise<boolean> {
  const probe = net.connect({ host: reached, port: route.address.port, signal }).unref();
  return new Promise<boolean>((resolve) => {
    probe.once(
      "close",
      afterPolling(PROBE_MS, () => resolve(false)),
    );
    probe.once("connect", () => resolve(true));
    probe.on("error", ({ code }: NodeJS.ErrnoException) => resolve(!code?.endsWith("UNREACH")));
  }).finally(() => probe.destroy());
}

/** Return the route's kept answer or its running lookup, or start one. */
function lookUp(route: Route, resolver: net.LookupFunction, options: dns.LookupOptions): Promise<Endpoint[]> {
  const beganMs = performance.now();
  const kept = route.kept(beganMs);
  if (kept) return Promise.resolve(kept);
  return (route.lookup ??= new Promise<Endpoint[]>((resolve, reject) => {
    resolver(route.address.host, { ...options, all: true }, (error, address, family) => {
      if (error) {
        reject(error);
        return;
      }
      const found = typeof address === "string" ? [{ address, family: family ?? 0 }] : address;
      route.lookedUp(found, beganMs, performance.now());
      resolve(found);
    });
  }).finally(() => (route.lookup = undefined)));
}

/** Like `setTimeout`, but an event loop that was blocked first sees what has arrived. Returns its canceller. */
function afterPolling(ms: number, callback: () => void): () => void {
  let immediate: NodeJS.Immediate | undefined;
  const timer = setTimeout(() => (immediate = setImmediate(callback)), Math.max(ms, 0));
  return () => {
    clearTimeout(timer);
    clearImmediate(immediate);
  };
}
