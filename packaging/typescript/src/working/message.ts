/** The public types of `ctx.receive`. */

import type { Schema } from "../values/schemas.js";

/**
 * A signal that `ctx.receive` has taken. The first answer is final, and a second one is ignored with a warning. If the
 * signal was sent with `signal` instead of `ask`, nobody waits, so answering does nothing.
 */
export interface Message<Name extends string = string, Value = unknown> {
  /** A UUID that is the same in every replay, so you can use it as an idempotency key. */
  readonly id: string;
  readonly name: Name;
  /** The output of its name's schema, if it has one. */
  readonly value: Value;
  /**
   * Make the caller's `ask` resolve with this value. The answer is saved as a step, so call this outside steps.
   * Rejects with BadRequest or PayloadTooLarge if the value cannot be sent, and you can then give another answer.
   */
  readonly reply: (value?: unknown) => Promise<void>;
  /** Make the caller's `ask` reject with `Rejected`. The reason is cut to 1,000 characters, and the task goes on. */
  readonly reject: (reason: string) => Promise<void>;
}

/** The schema of each signal's value by its name, or `null` to accept any value. */
export type SignalSchemas = Readonly<Record<string, Schema | null>>;

/** A message for each name, so that a test of `name` narrows `value`. */
export type MessageOf<Signals extends readonly string[] | SignalSchemas> = Signals extends readonly string[]
  ? Message<Signals[number]>
  : {
      [Name in keyof Signals & string]: Message<
        Name,
        Signals[Name] extends Schema<unknown, infer Output> ? Output : unknown
      >;
    }[keyof Signals & string];
