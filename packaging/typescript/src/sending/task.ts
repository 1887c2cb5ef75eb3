/** A task type with its options, from which calls are sent. */

import { checkOptions, isPlainObject } from "../arguments.js";
import { shareClasses } from "../classes.js";
import { BadRequest, PayloadTooLarge } from "../errors.js";
import { INPUT_NAME, NAME_CHARS_MAX, PAYLOAD_BYTES_MAX } from "../generated/constants.js";
import type { TaskSpec } from "../generated/messages.js";
import { namedId } from "../ids.js";
import { fitsName, show } from "../text.js";
import { packCall, unpackCall } from "../values/calls.js";
import { checkInput, checkSchema, type Schema } from "../values/schemas.js";
import { Handle } from "./handle.js";
import { Keys, type Parameters } from "./keys.js";
import {
  type Abortable,
  CALL_OPTIONS,
  type CallOptions,
  checkExpiry,
  expiryMs,
  mergeOptions,
  omittedOf,
  taskSpec,
} from "./options.js";
import { checkPlainCall } from "./plain-sends.js";
import type { Sender } from "./sender.js";
import { Workflow } from "./workflows.js";

export type SendOptions = CallOptions & Abortable;

/** What `tq-admin typescript` knows about a Python task. */
export interface Declaration extends Parameters {
  /** It is a raw handler, whose input and result are bytes. */
  isRaw?: boolean;
  /** A TypeScript worker runs it, so its input may have its first parameter even after another task. */
  isExternal?: boolean;
  /** Its first parameter has a default, so a call needs neither that argument nor a previous result. */
  isFirstOptional?: boolean;
  /**
   * This App runs it, so the broker has no options to add.
   * @internal
   */
  isOwn?: boolean;
}

/** The input may be left out if it has no required property. */
type Call<Input, Options> =
  Record<string, never> extends Input
    ? [input?: Input, options?: Options]
    : [input: Input, options?: Options];

/** `Omit` alone would accept the property with a value of any type. */
type Without<Input, Name extends string> = Omit<Input, Name> & Partial<Record<Name, never>>;

const SEND_OPTIONS = [...CALL_OPTIONS, "signal"];

/** `First` is the parameter of a Python task that receives the previous result of a chain. */
export class Task<Input = Record<string, unknown>, Result = unknown, First extends string = never> {
  readonly #sender: Sender;
  readonly #options: CallOptions;
  readonly #declaration: Declaration;
  readonly #schema: Schema | undefined;
  readonly #moreOptions: string[];
  /** The `taskId` that `named` has set. Unlike any other, it excludes unique keys and debounce. */
  #namedId: string | undefined;
  /** The task type. */
  readonly name: string;

  /** @internal */
  constructor(
    sender: Sender,
    name: string,
    options: CallOptions & { input?: Schema },
    declaration: Declaration = {},
    moreOptions: string[] = [],
  ) {
    if (typeof name !== "string" || !name || !fitsName(name)) {
      throw new BadRequest(
        `a task's name is ${show(name)}; it must have 1 to ${NAME_CHARS_MAX} printable characters`,
      );
    }
    checkOptions(options, [...CALL_OPTIONS, "input", ...moreOptions], `the task ${show(name)}`);
    checkSchema(options.input, name);
    this.#schema = options.input;
    this.name = name;
    this.#sender = sender;
    this.#options = options;
    this.#declaration = declaration;
    this.#moreOptions = moreOptions;
  }

  /**
   * Return a sender whose `taskId` follows from the task's name and a key, such as an order number. While that task is
   * retained, another send returns it. Throws BadRequest for a bad key, and with a unique key or debounce.
   */
  named(key: string | number | bigint): Task<Input, Result, First> {
    const options = { ...this.#options, taskId: namedId(this.name, key) };
    const task = new Task<Input, Result, First>(
      this.#sender,
      this.name,
      options,
      this.#declaration,
      this.#moreOptions,
    );
    task.#namedId = options.taskId;
    task.#checkNamed(options);
    return task;
  }

  /** Return the handle for this sender's `taskId`, without a request. Throws BadRequest if it has none. */
  handle(): Handle<Result> {
    const { taskId } = this.#options;
    if (taskId === undefined)
      throw new BadRequest(`${this.name} has no task id to make a handle from; call named(key) first`);
    return new Handle(this.#sender, taskId, this.#declaration.isRaw);
  }

  #checkNamed({ taskId, unique, uniqueKey, debounce }: CallOptions): void {
    if (taskId && taskId === this.#namedId && (unique || uniqueKey || debounce != null)) {
      throw new BadRequest(
        "named cannot be combined with a unique key or debounce, because the send could return a task with another id",
      );
    }
  }

  /**
   * Submit a call, and resolve once the broker has stored it.
   *
   * BadRequest, PayloadTooLarge, QueueFull and BrokerUnavailable mean that it was not submitted. After
   * OutcomeUnknown or an abort, it may have been.
   */
  async send(...[input, options]: Call<Input, SendOptions>): Promise<Handle<Result>> {
    const [handle] = await this.sendMany([input as Input], options);
    return handle as Handle<Result>;
  }

  /** Submit one call per input. Up to 10,000 calls and about 4 MiB are stored together or not at all. */
  async sendMany(inputs: Iterable<Input>, options: SendOptions = {}): Promise<Handle<Result>[]> {
    checkOptions(options, SEND_OPTIONS, "send");
    const merged = mergeOptions(this.#options, options);
    const specs = Array.from(inputs, (input) => this.#spec(input, this.#payload(input), merged));
    if (specs.length > 1 && (options.taskId || merged.uniqueKey || this.#namedId)) {
      throw new BadRequest(
        "the calls of sendMany cannot share a taskId or uniqueKey; use a `unique` template",
      );
    }
    const halt = specs.length ? checkPlainCall(this.name, merged) : undefined;
    if (halt) return halt;
    if (specs[0]) checkExpiry(specs[0], merged.expires);
    if (this.#schema) for (const { payload } of specs) await this.#check(payload as Uint8Array);
    const ids = await this.#sender.submit(specs, this.#declaration.isRaw, options.signal);
    return ids.map((id) => new Handle(this.#sender, id, this.#declaration.isRaw));
  }

  /**
   * Serialize a call for a chain, a group or `ctx.call`. If a task comes before it, a TypeScript task gets that
   * result as `ctx.previous`, and a Python task as its first parameter.
   */
  s(
    ...call: [First] extends [never] ? never : Call<Without<Input, First>, CallOptions>
  ): Workflow<Result, [Input[First & keyof Input]]>;
  s(
    ...[input, options]: Call<[First] extends [never] ? Input : Input | Without<Input, First>, CallOptions>
  ): Workflow<Result>;
  s(input?: unknown, options?: CallOptions): Workflow<Result> {
    return this.#signature(input, options, true);
  }

  /** Like `s`, but the call ignores the previous result. */
  si(...[input, options]: Call<Input, CallOptions>): Workflow<Result> {
    return this.#signature(input, options, false);
  }

  #signature(input: unknown, options: CallOptions | undefined = {}, takesInput: boolean): Workflow<Result> {
    checkOptions(options, CALL_OPTIONS, takesInput ? "s" : "si");
    const merged = mergeOptions(this.#options, options);
    // Evaluated now, because the caller may change the input before the send.
    const payload = this.#payload(input);
    const task = this.#spec(input, payload, merged);
    const { first, isRaw = false, isExternal, isFirstOptional } = this.#declaration;
    const isFirstLeftOut = !!first && !(isPlainObject(input) && input[first] !== undefined);
    const spec = (hasInput: boolean): TaskSpec => {
      if (hasInput && first !== undefined && !isFirstLeftOut && !isExternal) {
        const problem = first ? `its input has ${show(first)}, which` : "it has no parameter that";
        throw new BadRequest(
          `${this.name}: ${problem} receives the previous result; use si to ignore that result`,
        );
      }
      if (!hasInput && isFirstLeftOut && !isFirstOptional) {
        throw new BadRequest(`${this.name}: its input needs ${show(first)}, since no task comes before it`);
      }
      const isNamed = hasInput && isFirstLeftOut && isExternal;
      const metadata = isNamed ? { ...task.metadata, [INPUT_NAME]: first } : task.metadata;
      checkExpiry(task, merged.expires);
      // An expiry that is a duration counts from each send.
      return { ...task, metadata, expiresAtMs: expiryMs(merged.expires) };
    };
    // Only the worker can check an input that the previous result completes.
    const checked = Promise.resolve(isFirstLeftOut ? undefined : this.#check(payload));
    checked.catch(() => undefined); // a send awaits it
    return new Workflow({
      sender: this.#sender,
      taskType: this.name,
      payload,
      options: merged,
      isRaw,
      takesInput,
      spec,
      checked,
    });
  }

  /** It checks the input as the worker will get it. */
  #check(payload: Uint8Array): unknown {
    if (!this.#schema) return undefined;
    return checkInput(this.#schema, this.#declaration.isRaw ? payload : unpackCall(payload).input, this.name);
  }

  #spec(input: unknown, payload: Uint8Array, options: CallOptions): TaskSpec {
    this.#checkNamed(options);
    const spec = taskSpec(options, payload, new Keys(this.name, input, this.#declaration));
    return this.#declaration.isOwn ? spec : { ...spec, omitted: omittedOf(options) };
  }

  #payload(input: unknown): Uint8Array {
    const bytesMax = this.#sender.offloader.limit(PAYLOAD_BYTES_MAX);
    if (!this.#declaration.isRaw) return packCall(input === undefined ? {} : input, this.name, bytesMax);
    const bytes = input ?? new Uint8Array();
    if (!(bytes instanceof Uint8Array))
      throw new BadRequest(`${this.name} takes a Uint8Array, not ${show(input)}`);
    if (bytes.length > bytesMax)
      throw new PayloadTooLarge(`${this.name}: input takes more than ${bytesMax} bytes`);
    return bytes;
  }
}

shareClasses({ Task });
