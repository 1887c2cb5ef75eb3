/**
 * Keeps a task's stream equal, after its last restart marker, to the values of one pass through the task.
 *
 * A run assembles its *pass* from the values that it emits and from those that its saved steps refer to. After a
 * wait, the stream already has a part of the pass, which is skipped. If the two differ, a marker and the whole
 * pass follow.
 */

import { EMIT_BYTES_MAX, EMIT_VALUES_MAX, STREAM_VALUE_BYTES_MAX } from "../../generated/constants.js";
import type { Emit, Emitted } from "../../generated/messages.js";
import type { Objects } from "../../offload/offloader.js";
import { pack } from "../../values/pack.js";
import { unpack } from "../../values/unpack.js";
import type { Link } from "./link.js";
import type { Entry, Operation } from "./operation.js";
import type { Replay } from "./replay.js";

/** Beyond either, `ctx.emit` waits for the broker. */
const [BACKLOG_VALUES_MAX, BACKLOG_BYTES_MAX] = [10_000, 1024 * 1024];
/** Tells the broker that the next run continues the stream. */
const CHECKPOINT = Uint8Array.of(1);

export class Emitter {
  /** Whether a replayed step has values that code outside it emitted. */
  hasReplayedAdopted = false;
  #pass: Entry[] = [];
  /** How much of the pass is in place, or on its way. */
  #written = 0;
  #backlogBytes = 0;
  /** The items of earlier runs, with `null` for a marker. */
  readonly #earlier: (Uint8Array | null)[] = [];
  /**
   * The indexes of those that readers have and the pass has not come to. A step's values are found by its note, so
   * those of concurrent steps may interleave. The others must come in order; the next is last.
   */
  readonly #stepValues = new Set<number>();
  #outsideValues: number[] = [];
  /** The items from before the task continued as new. Their values join the pass only if a marker calls for them. */
  #inherited = 0;
  #isLoaded: boolean;
  #mustRestart = false;
  /** The items that this run has appended. */
  #offset = 0;
  #flushing: Promise<void> | undefined;

  constructor(
    readonly link: Link,
    readonly saved: Replay,
  ) {
    const { savedSteps, restarts } = link.attempt.delivery;
    this.#isLoaded = !savedSteps && !restarts;
  }

  get isFull(): boolean {
    return this.#pass.length - this.#written > BACKLOG_VALUES_MAX || this.#backlogBytes > BACKLOG_BYTES_MAX;
  }

  add(value: unknown, step: Operation | undefined): void {
    const bytes = pack(value, "the value", this.link.transfers.offloader.limit(STREAM_VALUE_BYTES_MAX));
    this.#backlogBytes += bytes.length;
    const { offloader } = this.link.transfers;
    const objects: Objects | undefined = offloader.isLarge(bytes) ? new Map() : undefined;
    this.#append({ bytes: objects ? offloader.refer(bytes, objects) : bytes, objects }, step);
  }

  /** Return the reference to a step's values, once they are stored: a flag, and then the gap and length of each range. */
  async note(step: Operation): Promise<Uint8Array | undefined> {
    if (!step.emitted.length) return undefined;
    await this.flush();
    const ranges: [gap: number, count: number][] = [];
    let next = 0;
    for (const { index = 0 } of step.emitted.filter((each) => !each.isTakenBack)) {
      const last = ranges.at(-1);
      if (last && index === next) last[1]++;
      else ranges.push([index - next, 1]);
      next = index + 1;
    }
    return pack([Number(step.hasAdopted), ...ranges.flat()], "the note", STREAM_VALUE_BYTES_MAX);
  }

  /** Add the values of a saved step to the pass. */
  replay(note: Uint8Array, outer: Operation | undefined): void {
    const { hasAdopted, indexes } = readNote(note);
    this.hasReplayedAdopted ||= hasAdopted;
    for (const index of indexes) this.#append({ index }, outer);
  }

  /** Remove the values of a step that has failed. */
  takeBack(step: Operation): void {
    if (!step.emitted.length) return;
    for (const entry of step.emitted) entry.isTakenBack = true;
    this.#mustRestart ||= this.#pass.slice(0, this.#written).some((entry) => entry.isTakenBack);
    this.#pass = this.#pass.filter((entry) => !entry.isTakenBack);
  }

  /** Resolves once the stream has the pass so far. After a failure, every later call fails too. */
  flush(): Promise<void> {
    return (this.#flushing ??= this.#writeAll());
  }

  /** Call before a wait. */
  async suspend(): Promise<void> {
    await this.flush();
    if (this.#offset) await this.#send({ checkpoint: CHECKPOINT });
  }

  /** Call before the task completes. Earlier values that this run has not repeated are taken back. */
  async complete(): Promise<void> {
    await this.flush();
    this.#mustRestart = this.#stepValues.size + this.#outsideValues.length > 0;
    await this.flush();
  }

  #append(entry: Entry, step: Operation | undefined): void {
    this.#pass.push(entry);
    for (let each = step; each; each = each.outer) each.emitted.push(entry);
  }

  async #writeAll(): Promise<void> {
    await Promise.resolve(); // the values of a synchronous loop share a request
    if (!this.#isLoaded) await this.#load();
    while (this.#mustRestart || this.#written < this.#pass.length) {
      const entry = this.#pass[this.#written];
      if (this.#mustRestart || !entry) await this.#restart();
      else if (!this.#stepValues.size && !this.#outsideValues.length) await this.#writeNext(false);
      else if (this.#isInPlace(entry)) this.#written++;
      else this.#mustRestart = true;
    }
    this.#backlogBytes = 0;
    this.#flushing = undefined;
  }

  /** Without a checkpoint, the broker puts a marker before this run's first value. */
  async #load(): Promise<void> {
    const { checkpoint, inherited } = await this.#send({});
    this.#inherited = this.#earlier.length = inherited;
    for (const item of await this.#read(inherited, Infinity)) this.#earlier.push(item);
    const marker = this.#earlier.lastIndexOf(null);
    if (marker >= 0 || !checkpoint.length) await this.#inherit();
    const start = checkpoint.length ? Math.max(marker + 1, inherited) : this.#earlier.length;
    const noted = new Set(this.saved.notes.flatMap((note) => readNote(note).indexes));
    for (let index = this.#earlier.length - 1; index >= start; index--) {
      if (noted.has(index)) this.#stepValues.add(index);
      else this.#outsideValues.push(index);
    }
    this.#isLoaded = true;
  }

  async #inherit(): Promise<void> {
    const items = await this.#read(0, this.#inherited);
    this.#inherited = 0;
    const values = items.slice(items.lastIndexOf(null) + 1) as Uint8Array[];
    this.#pass = [...values.map((bytes) => ({ bytes })), ...this.#pass];
  }

  /** Return the stream's items from `start` until `end`. */
  async #read(start: number, end: number): Promise<(Uint8Array | null)[]> {
    const { taskId } = this.link.attempt.delivery;
    const items: (Uint8Array | null)[] = [];
    for (let total = end; start + items.length < Math.min(total, end);) {
      const page = await this.link.ask("ReadStream", { taskId, after: start + items.length });
      if (page.restartedAttempt) items.push(null);
      for (const value of page.values) items.push(value);
      total = page.total;
    }
    return items.slice(0, end - start);
  }

  /** A step's values that a marker has repeated since are found like those from outside steps. */
  #isInPlace(entry: Entry): boolean {
    if (this.#stepValues.delete(entry.index ?? -1)) return true;
    const index = this.#outsideValues.pop() ?? -1;
    const earlier = this.#earlier[index];
    if (!earlier || Buffer.compare(this.#bytesOf(entry), earlier)) return false;
    entry.index = index;
    entry.objects = undefined;
    return true;
  }

  async #restart(): Promise<void> {
    [this.#mustRestart, this.#written, this.#outsideValues] = [false, 0, []];
    this.#stepValues.clear();
    await this.#inherit();
    if (!this.#offset) return this.#writeNext(true);
    await this.#send({ isRestart: true });
    this.#offset++;
  }

  async #writeNext(dropsCheckpoint: boolean): Promise<void> {
    const batch: Entry[] = [];
    let bytes = 0;
    for (const entry of this.#pass.slice(this.#written, this.#written + EMIT_VALUES_MAX)) {
      if ((bytes += this.#bytesOf(entry).length) > EMIT_BYTES_MAX) break;
      batch.push(entry);
    }
    this.#written += batch.length;
    await this.link.transfers.write(
      this.link.attempt,
      new Map(batch.flatMap((entry) => [...(entry.objects ?? [])])),
    );
    for (const entry of batch) entry.objects = undefined;
    const { start } = await this.#send({
      values: batch.map((entry) => this.#bytesOf(entry)),
      dropsCheckpoint,
    });
    for (const entry of batch) entry.index = start + this.#offset++;
  }

  #bytesOf(entry: Entry): Uint8Array {
    return (entry.bytes ??= this.#earlier[entry.index ?? -1] as Uint8Array);
  }

  #send(fields: Partial<Emit>): Promise<Emitted> {
    const { taskId, token } = this.link.attempt.delivery;
    return this.link.ask("Emit", { taskId, token, offset: this.#offset, ...fields });
  }
}

function readNote(note: Uint8Array): { hasAdopted: boolean; indexes: number[] } {
  const [hasAdopted, ...ranges] = unpack(note, "the note of a step's values") as number[];
  const indexes: number[] = [];
  let index = 0;
  ranges.forEach((number, at) => {
    if (at % 2 === 0) index += number;
    else for (let left = number; left > 0; left--) indexes.push(index++);
  });
  return { hasAdopted: !!hasAdopted, indexes };
}
