/** The caller's side of a message: checks and sends it, and waits for its answer. */

import { createHash, randomUUID } from "node:crypto";

import { checkOptions } from "../arguments.js";
import { currentAttempt } from "../current-attempt.js";
import { type Duration, durationMs } from "../durations.js";
import { BadRequest, NoReply, OutcomeUnknown, Rejected, TimeoutError, TqError } from "../errors.js";
import { AnswerState, LINEARIZABLE, MESSAGE_KEY_CHARS_MAX, STEP_BYTES_MAX } from "../generated/constants.js";
import type { Answer, ReadAnswer } from "../generated/messages.js";
import { ID_BYTES, idFromText, newId } from "../ids.js";
import type { Objects } from "../offload/offloader.js";
import { checkSignalName, show } from "../text.js";
import { pack } from "../values/pack.js";
import { checkInput, checkSchema, type Schema } from "../values/schemas.js";
import { unpack } from "../values/unpack.js";
import { pause, within } from "../waiting.js";
import type { Abortable } from "./options.js";
import type { Sender } from "./sender.js";

export interface DeliveryOptions extends Abortable {
  /** How long the call may take. The default is 30 s, and `null` means no limit. */
  timeout?: Duration | null;
}

export interface MessageOptions extends Abortable {
  /** Up to 200 characters. If the task knows the key, under any message name, nothing is sent. */
  key?: string;
}

export interface AskOptions<Reply = unknown> extends DeliveryOptions {
  /** Up to 200 characters. If the task knows the key, nothing is sent, and the earlier message's answer is returned. */
  key?: string;
  /** A Standard Schema for the reply. The call resolves with its output, or rejects with InvalidInput. */
  schema?: Schema<unknown, Reply>;
}

const DEFAULT_TIMEOUT = "30s";
/** A short timeout is for the answer. Sending gets this long, so that the caller learns whether it worked. */
const SEND_MS_MIN = 5_000;
/** The longest that one request waits for the answer. */
const POLL_MS = 20_000;
/** How much longer a request may take, and so how far an outage can overrun a caller's timeout. */
const REPLY_MS = 2_000;
const RETRY_MS = 100;

/**
 * A signal that is checked and serialized, so that a bad call fails before any task is started.
 * @internal
 */
export class OutgoingSignal {
  readonly timeoutMs: number;
  readonly #deadline: number;
  readonly #objects: Objects = new Map();
  readonly #value: Uint8Array;

  constructor(
    readonly sender: Sender,
    readonly name: string,
    value: unknown,
    readonly options: DeliveryOptions & MessageOptions & { start?: boolean },
  ) {
    checkSignalName(name);
    if (options.key !== undefined) checkKey(options.key);
    const [{ timeout = DEFAULT_TIMEOUT }, { offloader }] = [options, sender];
    this.timeoutMs = timeout === null ? Infinity : durationMs(timeout, "timeout");
    this.#deadline = performance.now() + this.timeoutMs;
    const packed = pack(value, `the signal ${show(name)}: value`, offloader.limit(STEP_BYTES_MAX));
    this.#value = offloader.refer(packed, this.#objects);
  }

  get leftMs(): number {
    return Math.max(0, this.#deadline - performance.now());
  }

  /** Write a large value to the object store. Call before `sendTo`. */
  async store(): Promise<void> {
    if (this.#objects.size) await this.sender.write(this.#objects, this.options.signal);
  }

  sendTo(id: string): Promise<void> {
    const taskId = idFromText(id);
    return this.send(taskId, messageId(taskId, this.options.key), false);
  }

  protected async send(taskId: Uint8Array, signalId: Uint8Array, isAsked: boolean): Promise<void> {
    const { sender, name } = this;
    const timeoutMs = Math.min(sender.timeoutMs, Math.max(this.leftMs, SEND_MS_MIN));
    const request = { taskId, name, signalId, value: this.#value, isAsked, mayStart: !!this.options.start };
    await sender.call("Signal", request, this.options.signal, timeoutMs);
  }
}

/**
 * A signal whose sender waits for an answer. It is sent once, and an outage repeats only the read.
 * @internal
 */
export class Question<Reply> extends OutgoingSignal {
  readonly #key: string;
  readonly #schema: Schema | undefined;

  constructor(sender: Sender, name: string, value: unknown, options: AskOptions<Reply>) {
    checkOptions(options, ["timeout", "key", "schema", "signal"], "ask");
    super(sender, name, value, options);
    checkSchema(options.schema, "ask", "schema");
    this.#schema = options.schema;
    this.#key = options.key ?? randomUUID();
  }

  override async sendTo(id: string): Promise<void> {
    if (currentAttempt.getStore()?.taskId === id)
      throw new BadRequest("a task cannot ask itself, because it could not answer while it waits");
    const { taskId, signalId } = this.#idsAt(id);
    await this.send(taskId, signalId, true).catch((error: unknown) => {
      if (!(error instanceof OutcomeUnknown)) throw error;
      const text = `the task may have got the message ${show(this.name)}; ${this.#advice}`;
      throw new OutcomeUnknown(text, { cause: error });
    });
  }

  /** Rejects with Rejected, NoReply or TimeoutError. */
  async replyFrom(id: string): Promise<Reply> {
    const { state, value, reason } = await this.#wait(id);
    if (state === AnswerState.NO_REPLY) throw new NoReply(reason);
    const what = `the answer to ${show(this.name)}`;
    const restored = await within(this.sender.offloader.restore(value), Infinity, Error, this.options.signal);
    const decoded = restored.length ? unpack(restored, what) : null;
    if (state === AnswerState.REJECTED) throw new Rejected(typeof decoded === "string" ? decoded : reason);
    return (this.#schema ? await checkInput(this.#schema, decoded, what, "value") : decoded) as Reply;
  }

  get #advice(): string {
    return `ask again with { key: ${JSON.stringify(this.#key)} } to get its answer`;
  }

  #idsAt(id: string): ReadAnswer {
    const taskId = idFromText(id);
    return { taskId, signalId: messageId(taskId, this.#key) };
  }

  async #wait(id: string): Promise<Answer> {
    const ids = this.#idsAt(id);
    for (;;) {
      let outage = "";
      try {
        let answer = await this.#read({ ...ids, waitMs: Math.ceil(Math.min(this.leftMs, POLL_MS)) });
        // A node that is behind does not know a new message.
        if (answer.state === AnswerState.NO_REPLY)
          answer = await this.#read({ ...ids, consistency: LINEARIZABLE });
        if (answer.state !== AnswerState.UNANSWERED) return answer;
      } catch (error) {
        if (!(error instanceof TqError) || error.outcome === "rejected" || !this.sender.hasConnected)
          throw error;
        outage = ` (${error.message})`;
        await pause(Math.min(Math.max(RETRY_MS, error.retryAfterMs), this.leftMs), this.options.signal);
      }
      if (!this.leftMs) {
        const text = `task ${id} has not answered ${show(this.name)} within ${this.timeoutMs / 1000} s${outage}`;
        throw new TimeoutError(`${text}; it keeps the message, so ${this.#advice}`);
      }
    }
  }

  #read(request: ReadAnswer): Promise<Answer> {
    return this.sender.call("ReadAnswer", request, this.options.signal, (request.waitMs ?? 0) + REPLY_MS);
  }
}

/**
 * Return the id of a message. Every library derives it in this way, so a key means the same in each language.
 * @internal
 */
export function messageId(taskId: Uint8Array, key: string | undefined): Uint8Array {
  if (key === undefined) return newId();
  return createHash("sha256").update(taskId).update(checkKey(key)).digest().subarray(0, ID_BYTES);
}

function checkKey(key: unknown): string {
  if (typeof key === "string" && key && key.isWellFormed() && Array.from(key).length <= MESSAGE_KEY_CHARS_MAX)
    return key;
  throw new BadRequest(
    `key is ${show(key)}; it must be a well-formed string of 1 to ${MESSAGE_KEY_CHARS_MAX} characters`,
  );
}
