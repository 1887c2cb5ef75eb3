/** The worker's part of `onExhausted: "park"`. The broker decides which failures park a task. */

import { Cause, NAMES_MAX } from "../generated/constants.js";
import type { Delivery } from "../generated/messages.js";
import { idToText } from "../ids.js";
import { parked, type Settlement } from "./outcomes.js";
import type { Program } from "./program.js";

/** The first protocol version in which a worker can declare the option. */
const PARKING_VERSION = 6;
const UNSUPPORTED = 'onExhausted: "park" needs cluster version 6';

export class Exhaustion {
  readonly #types: string[];
  /** The task types whose compensation has been warned of. */
  readonly #warned = new Set<string>();
  #doesBrokerPark = true;

  constructor(readonly program: Program) {
    this.#types = [...program.definitions].filter(([, { parks }]) => parks).map(([name]) => name);
  }

  /** Return the `parkingTypes` for a broker of this protocol version. */
  declaration(version: number): string[] | undefined {
    return this.#types.length && version >= PARKING_VERSION ? this.#types : undefined;
  }

  onRegistered(doesBrokerPark: boolean): void {
    this.#doesBrokerPark = doesBrokerPark;
    if (doesBrokerPark || !this.#types.length) return;
    this.program.log(
      "warning",
      "parking_unsupported",
      `${UNSUPPORTED}; until the brokers are upgraded, a failed task is tried again with a backoff,` +
        " and one that loses three workers is compensated",
    );
  }

  /**
   * If an older cluster would dead-letter a task that has the option, park the task as if for other code, because a
   * compensation could not be taken back. `hasProgressed`: the attempt has saved a step, which resets its failures.
   */
  adapt(settlement: Settlement, delivery: Delivery, hasProgressed: boolean): Settlement {
    if (this.#doesBrokerPark || !this.#types.includes(delivery.taskType)) return settlement;
    const hasBegun = hasProgressed || delivery.savedSteps > 0 || delivery.restarts > 0;
    if (!hasBegun || settlement.parkReason || !isExhausted(settlement, delivery, hasProgressed))
      return settlement;
    return { ...parked(`it has failed, and is tried again because ${UNSUPPORTED}`), error: settlement.error };
  }

  onParkedForSignals(taskIds: Uint8Array[]): void {
    for (const taskId of taskIds) {
      this.program.log(
        "warning",
        "signals_kept",
        "a task that has accepted signals failed before its first step; it is parked until `tq-admin retry`",
        { task_id: idToText(taskId) },
      );
    }
  }

  /** Name the option once for each task type that it would have kept from being compensated. */
  onCompensated(taskTypes: string[]): void {
    for (const taskType of taskTypes) {
      if (this.#warned.has(taskType) || this.#warned.size === NAMES_MAX) continue;
      this.#warned.add(taskType);
      this.program.log(
        "warning",
        "failure_compensated",
        `${taskType} failed without throwing Fatal, and its compensations run; to keep such a task until you` +
          ' retry it, declare it with onExhausted: "park"',
        { task_type: taskType },
      );
    }
  }
}

function isExhausted(
  { cause, isUnintended }: Settlement,
  delivery: Delivery,
  hasProgressed: boolean,
): boolean {
  if (cause === Cause.FATAL) return isUnintended === true;
  if (cause !== Cause.ERROR && cause !== Cause.TIMEOUT) return false;
  const failures = delivery.failures < 0 ? delivery.attempt - 1 : delivery.failures;
  return (hasProgressed ? 0 : failures) >= delivery.maxRetries;
}
