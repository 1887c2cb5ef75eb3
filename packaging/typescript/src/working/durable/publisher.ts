/**
 * `ctx.publish`. A value stays private until the run has caught up, or until the step that published it is saved.
 * Requests go one at a time, so branches that wait for them keep their order.
 */

import { createHash } from "node:crypto";

import { BadRequest, PayloadTooLarge, TqError, Unsupported } from "../../errors.js";
import { markFinal } from "../../final-errors.js";
import {
  PUBLISHED_BYTES_MAX,
  PUBLISHED_DIGEST_BYTES,
  PUBLISHED_NAMES_MAX,
} from "../../generated/constants.js";
import type { NewValue, PublishedEntry } from "../../generated/messages.js";
import { checkPublishedName, show } from "../../text.js";
import { pack } from "../../values/pack.js";
import { Stopped } from "../outcomes.js";
import type { Link } from "./link.js";
import type { Operation } from "./operation.js";
import type { Replay } from "./replay.js";
import { afterMicrotasks } from "./sequencer.js";

/** The pause before each background round. A value needs at most three, and must be stored within a second. */
const ROUND_MS = 150;
/** After a replay, the code gets this many rounds to publish what follows from the last outcome. */
const REACTION_ROUNDS = 2;
const WARNED_MAX = 10_000;
const LIMITS = `a task can publish ${PUBLISHED_NAMES_MAX} names and ${PUBLISHED_BYTES_MAX} bytes in all`;

/** The tasks and task types whose refusals this process has logged. */
const warned = new Set<string>();

interface Change {
  value: Uint8Array;
  /** The innermost step in which it was published. */
  step: Operation | undefined;
  /** The run had been stopped, so callers see it only if that step is saved. */
  needsSave: boolean;
}

export class Publisher {
  readonly #changes = new Map<string, Change>();
  readonly #sizes = new Map<string, number>();
  /** What the broker has, once that is known. */
  #index: Map<string, PublishedEntry> | undefined;
  #storing: Promise<void> | undefined;
  #requests = 0;
  #timer: NodeJS.Timeout | undefined;
  #reactionRounds: number;
  #isOver = false;
  #isUnsupported = false;

  constructor(
    readonly link: Link,
    replay: Replay,
    readonly hasCaughtUp: () => boolean,
  ) {
    const { attempt, restarts, savedSteps } = link.attempt.delivery;
    const isFirstRun = attempt === 1 && !restarts;
    if (replay.published || isFirstRun) this.#index = byName(replay.published ?? []);
    this.#reactionRounds = savedSteps ? REACTION_ROUNDS : 0;
  }

  /** Throws BadRequest or PayloadTooLarge, and then keeps the name's earlier value. */
  assign(name: string, given: unknown, step: Operation | undefined): void {
    try {
      const what = `ctx.publish(${show(checkPublishedName(name))})`;
      const value = pack(given, `${what}: value`, PUBLISHED_BYTES_MAX);
      const sizes = [...new Map(this.#sizes).set(name, value.length).values()];
      if (sizes.length > PUBLISHED_NAMES_MAX || sizes.reduce((sum, size) => sum + size) > PUBLISHED_BYTES_MAX)
        throw new PayloadTooLarge(`${what}: ${LIMITS}; store the data elsewhere and publish a reference`);
      this.#sizes.set(name, value.length);
      const needsSave = !!this.link.attempt.stopped;
      if (!this.#isUnsupported) this.#changes.set(name, { value, step, needsSave });
    } catch (error) {
      throw error instanceof BadRequest || error instanceof PayloadTooLarge ? markFinal(error) : error;
    }
    this.#scheduleRound();
  }

  /** Drop each private value that this saved step, or one inside it, has replaced. */
  onStepSkipped(op: Operation): void {
    for (const name of this.#changes.keys()) {
      const { step = "", occurrence, restarts } = this.#index?.get(name) ?? {};
      const isSkipped = (step === op.name && occurrence === op.occurrence) || step.startsWith(op.scope);
      if (isSkipped && restarts === this.link.attempt.delivery.restarts) {
        this.#changes.delete(name);
        this.#sizes.set(name, 0);
      }
    }
  }

  /**
   * Store all changes if the run has caught up, and otherwise those of the steps that are about to be saved.
   * `isComplete`: the run has returned or waits, so it stores all changes anyway. Rejects only with EndRun.
   */
  store(saving: Operation[] = [], isComplete = false): Promise<void> | undefined {
    if (!this.#changes.size) return this.#storing;
    const write = (): Promise<void> =>
      this.#write(saving, isComplete).catch((error: unknown) => this.#onError(error));
    return (this.#storing = (this.#storing ?? Promise.resolve()).then(write, write));
  }

  /** Stop storing in the background. */
  stop(): void {
    this.#isOver = true;
    clearTimeout(this.#timer);
  }

  #scheduleRound(): void {
    if (!this.#isOver && this.#changes.size)
      this.#timer ??= setTimeout(() => void this.#round(), ROUND_MS).unref();
  }

  async #round(): Promise<void> {
    if (this.link.attempt.stopped) return;
    // After an outage the changes are still there, so the next round or step tries again.
    if (this.hasCaughtUp() && this.#reactionRounds-- <= 0) await this.store()?.catch(() => undefined);
    this.#timer = undefined;
    this.#scheduleRound();
  }

  async #write(saving: Operation[], isComplete: boolean): Promise<void> {
    const { link } = this;
    const { taskId, token } = link.attempt.delivery;
    await new Promise<void>(afterMicrotasks); // other branches may still be reacting to the last outcome
    const index = (this.#index ??= await this.#loadIndex());
    const isAll = isComplete || this.hasCaughtUp();
    const due = [...this.#changes].filter(
      ([, { step, needsSave }]) =>
        (isAll && !needsSave) || step?.ancestry.some((each) => saving.includes(each)),
    );
    const values = due.flatMap(([name, change]) => this.#toWrite(name, change, index.get(name)) ?? []);
    if (values.length) {
      for (const { entry } of values) index.delete(entry.name); // the outcome may stay unknown
      const request = { taskId, token, number: ++this.#requests, values, precedesSave: saving.length > 0 };
      const { refused } = await link[saving.length ? "save" : "ask"]("PublishValues", request);
      if (refused) this.#warnOnce(link.attempt.taskId, `with those of its earlier runs, ${LIMITS}`);
      else for (const { entry } of values) index.set(entry.name, entry);
    }
    for (const [name, change] of due) if (this.#changes.get(name) === change) this.#changes.delete(name);
  }

  /** Without saved steps, the index only saves writes, so a stopped attempt does without it. */
  async #loadIndex(): Promise<Map<string, PublishedEntry>> {
    const { taskId, token } = this.link.attempt.delivery;
    try {
      return byName((await this.link.ask("LoadSteps", { taskId, token })).published);
    } catch (error) {
      if (error instanceof Stopped) return byName([]);
      throw error;
    }
  }

  #toWrite(name: string, { value, step }: Change, earlier: PublishedEntry | undefined): NewValue | undefined {
    const { restarts } = this.link.attempt.delivery;
    const digest = createHash("sha256").update(value).digest().subarray(0, PUBLISHED_DIGEST_BYTES);
    const entry = { name, digest, step: step?.name ?? "", occurrence: step?.occurrence ?? 0, restarts };
    if (!earlier || !digest.equals(earlier.digest)) return { entry, value };
    const isSameStep =
      earlier.step === entry.step && earlier.occurrence === entry.occurrence && earlier.restarts === restarts;
    // If only the step is another, the broker keeps its copy of the value.
    return !step || isSameStep ? undefined : { entry, value: new Uint8Array() };
  }

  /** A stopped attempt can still save its steps and compensations, so that is no error here. */
  #onError(error: unknown): void {
    if (error instanceof Stopped) {
      this.stop();
    } else if (error instanceof TqError) {
      this.#isUnsupported = error instanceof Unsupported;
      this.#changes.clear();
      this.#warnOnce(this.link.attempt.delivery.taskType, error.message);
    } else {
      throw error;
    }
  }

  #warnOnce(subject: string, reason: string): void {
    if (warned.has(subject)) return;
    if (warned.size === WARNED_MAX) warned.clear();
    warned.add(subject);
    this.link.attempt.warn(
      "publish_refused",
      `a published value is not stored, and the task goes on: ${reason}`,
    );
  }
}

function byName(entries: PublishedEntry[]): Map<string, PublishedEntry> {
  return new Map(entries.map((entry) => [entry.name, entry]));
}
