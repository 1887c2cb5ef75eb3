/** The requests of one run. They are fenced by its lease and idempotent, so they are repeated through an outage. */

import { describe, headline } from "../../error-text.js";
import { AuthenticationFailed, LeaseLost, QueueFull, TqError, Unsupported } from "../../errors.js";
import { STEP_BYTES_MAX } from "../../generated/constants.js";
import type { Rows, Step } from "../../generated/messages.js";
import type { ReplyTo, RequestName } from "../../transport/connection.js";
import { EndRun, parked, Stopped, unintended } from "../outcomes.js";
import type { RunningAttempt } from "../running-attempt.js";
import type { Transfers } from "../transfers.js";

const TRY_MS = 5_000;
/** Outlasts a restart of the broker, since giving up discards the result of a step. */
const TRIES_MAX = 24;

/** Wraps an error that is meant for the handler. Any other, except Stopped, ends the run. */
export class ForHandler extends Error {
  constructor(readonly error: unknown) {
    super();
  }
}

/** For a mistake that every retry would repeat. */
export function refusal(what: { toString(): string }, error: unknown): EndRun {
  return new EndRun(unintended(describe(error).replace(": ", () => `: ${what.toString()}: `)));
}

/** Decode a value. A failure parks the task, since other code may be able to read it. */
export function readable<T>(decode: () => T): T {
  try {
    return decode();
  } catch (error) {
    throw new EndRun(parked(`this code cannot read a saved value: ${headline(error)}`));
  }
}

export class Link {
  constructor(readonly attempt: RunningAttempt) {}

  get transfers(): Transfers {
    return this.attempt.owner.program.transfers;
  }

  /** The size limit of a step's result, a signal, an answer or the next input. */
  get valueBytesMax(): number {
    return this.transfers.offloader.limit(STEP_BYTES_MAX);
  }

  /** Return a saved value as it was serialized. Throws EndRun. */
  async restore({ value }: Step): Promise<Uint8Array | null> {
    return value && this.transfers.restore(this.attempt, value);
  }

  /** Throws Stopped, EndRun or the broker's rejection. */
  ask<Name extends RequestName>(name: Name, request: Rows[Name]): Promise<ReplyTo<Name>> {
    return this.#send(name, request, false);
  }

  /** Like `ask`, for something that has already happened, so that a cancel does not end it. */
  save<Name extends RequestName>(name: Name, request: Rows[Name]): Promise<ReplyTo<Name>> {
    return this.#send(name, request, true);
  }

  async #send<Name extends RequestName>(
    name: Name,
    request: Rows[Name],
    isSave: boolean,
  ): Promise<ReplyTo<Name>> {
    const { attempt } = this;
    for (let tries = 1; ; tries++) {
      if (attempt.stopped && !isSave) throw attempt.stopped;
      try {
        return await attempt.owner.client.call(name, request, { timeoutMs: TRY_MS });
      } catch (error) {
        if (error instanceof LeaseLost) {
          attempt.stop("its lease was lost");
          throw attempt.stopped ?? new Stopped("its lease was lost");
        }
        // A refused key or an unfinished upgrade says nothing about the task. An upgrade can take days, and a
        // postponed save would repeat its step all that time.
        const needsUpgrade = error instanceof Unsupported && error.retryAfterMs > 0 && !isSave;
        const needsOperator = needsUpgrade || error instanceof AuthenticationFailed;
        if (!(error instanceof TqError) || (error.outcome === "rejected" && !needsOperator)) throw error;
        // A full queue may need this slot in order to shrink.
        if (tries === TRIES_MAX || error instanceof QueueFull || needsOperator) {
          throw new EndRun(attempt.postpone(error));
        }
      }
    }
  }
}
