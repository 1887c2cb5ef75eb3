/** One use of `ctx.step`, `ctx.sleep` or a relative. Its kind, name and occurrence identify it in every run. */

import { AsyncLocalStorage } from "node:async_hooks";

import { NAME_CHARS_MAX, StepKind } from "../../generated/constants.js";
import type { Step } from "../../generated/messages.js";
import type { Objects } from "../../offload/offloader.js";

export type Kind = (typeof StepKind)[keyof typeof StepKind];

/** A value that a run has emitted. A replayed one has only its index in the stream, and a new one gets that when it is stored. */
export interface Entry {
  bytes?: Uint8Array;
  /** What `bytes` refers to, until that is in the object store. */
  objects?: Objects | undefined;
  index?: number;
  isTakenBack?: boolean;
}

/** The step whose function is running. A callback may inherit that of another task, through a shared socket. */
export const currentStep = new AsyncLocalStorage<Operation>();

export class Operation {
  /** What an earlier run saved of it. */
  saved: Step | undefined;
  /** How many operations this run had begun before it. */
  number = 0;
  /** See `Fingerprint.isDirect`. */
  isDirect = false;
  /** The code that began it had not yielded since the handler started or since it got an outcome. */
  isFirstReaction = false;
  /** It is the step that answers a message. */
  isAnswer = false;
  /** The code has awaited its promise, or has given that a callback. */
  isAwaited = false;
  /** This field and the next are those of a `WatchedPromise`. */
  hasLost = false;
  callbacks: object[] | undefined;
  /** How many outcomes the code had got when it began this. */
  closedBefore = 0;
  /** It waits for the broker or for another run, so this run cannot get any further with it. */
  isBlocked = false;
  /** Resolves when the code has got its outcome. */
  closed: Promise<unknown> | undefined;
  /** The open operations inside its function. */
  readonly inner = new Set<Operation>();
  /** The values that its function has emitted, at any depth. */
  readonly emitted: Entry[] = [];
  /** Whether any of them came from code outside its function. */
  hasAdopted = false;
  /** Why its result must not be saved. */
  refusal: Error | undefined;
  /** Its kind and its name when it began. */
  readonly firstKey: string;
  /** For a repeated call, the compensation that its child must await. */
  undoId: Uint8Array | null = null;

  constructor(
    readonly kind: Kind,
    public name: string,
    public occurrence: number,
    readonly outer: Operation | undefined,
    /** See `Sequencer.burst`. */
    readonly burst: number,
  ) {
    this.firstKey = `${kind} ${name}`;
  }

  /** A call that was cancelled and undone is made again inside itself, so that its child has a new id. */
  get repeat(): { kind: Kind; name: string; occurrence: number } {
    const { kind, name, occurrence } = this;
    if (this.firstKey !== `${kind} ${name}`) return { kind, name, occurrence: occurrence + 1 };
    return { kind, name: `${this.scope}again`.slice(-NAME_CHARS_MAX), occurrence: 1 };
  }

  /** The prefix of the names inside it. A replay skips those, so they have their own numbering. */
  get scope(): string {
    return this.occurrence === 1 ? `${this.name}/` : `${this.name}#${this.occurrence}/`;
  }

  /** Itself and the steps whose functions it is in. */
  get ancestry(): Operation[] {
    return [this, ...(this.outer?.ancestry ?? [])];
  }

  toString(): string {
    return nameOf(this);
  }
}

/** Name an operation or a saved step in a message. */
export function nameOf(step: { kind: number; name: string }): string {
  const [kind = ""] = Object.entries(StepKind).find(([, kind]) => kind === step.kind) ?? [];
  return `${kind.toLowerCase()} '${step.name}'`;
}
