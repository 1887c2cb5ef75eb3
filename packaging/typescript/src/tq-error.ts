/**
 * Whether a failed request took effect.
 *
 * - `rejected`: it had no effect, and a retry will fail too.
 * - `unavailable`: it had no effect, and a retry may succeed.
 * - `unknown`: it may have taken effect.
 */
export type Outcome = "rejected" | "unavailable" | "unknown";

/** The base class of every error that a request can fail with. */
export class TqError extends Error {
  override name = "TqError";
  /** The same in every API of tq. */
  readonly code: string = "INTERNAL";
  readonly outcome: Outcome = "unknown";
  /** The delay that the broker suggests before a retry, or 0. */
  retryAfterMs = 0;
  /** The leader's `host:port`, if the broker named it. */
  leader = "";
  /** After a send with an unknown outcome: the ids with which to send its tasks again. */
  declare taskIds?: string[];
}
