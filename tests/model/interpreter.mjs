// Runs a program as a TypeScript task would be written. `Reference` documents the statements.
import { appendFileSync, renameSync, utimesSync } from "node:fs";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

import { App, Fatal, RetryLater, Snooze } from "../../packaging/typescript/dist/index.mjs";

const { MODEL_DIRECTORY, MODEL_URL, MODEL_WORKER } = process.env;
const [SOON, WAIT, LOOP_TURNS, PAUSES_MS] = ["2ms", "5ms", 2, [0, 3, 12, 30]];

class Refused extends Error {
  name = "Refused";
}

class Pair extends Array {}

function repr(value) {
  if (!Array.isArray(value)) return value == null ? "None" : typeof value === "string" ? `'${value}'` : `${value}`;
  const items = [...value].map(repr).join(", ");
  return value instanceof Pair ? `(${items})` : `[${items}]`;
}

function crc32(text, start) {
  let crc = ~start;
  for (const byte of Buffer.from(text)) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 && 0xedb88320);
  }
  return ~crc >>> 0;
}

const observe = (seen, value) => crc32(repr(value), seen);

/** One run's view of the outside world, like `real_tasks.World`. */
class World {
  static async open(seed, ctx) {
    const body = JSON.stringify([seed, ctx.taskId, ctx.token, ctx.taskType]);
    return Object.assign(new World(), { seed, ctx }, await (await fetch(MODEL_URL, { method: "POST", body })).json());
  }

  append(...event) {
    appendFileSync(join(MODEL_DIRECTORY, `${this.seed}.jsonl`), `${JSON.stringify([this.ctx.taskId, this.ctx.token, ...event])}\n`);
  }

  async pause(path) {
    const ms = PAUSES_MS[crc32(path, this.seed) % PAUSES_MS.length];
    if (ms) await setTimeout(ms);
  }

  record(path, seen, hasFailed = false, isSavedLater = true) {
    if (hasFailed) this.failed.push(path);
    this.append("effect", [path, seen, hasFailed], isSavedLater);
    this.dieIfAsked();
  }

  dieIfAsked() {
    const marker = join(MODEL_DIRECTORY, `${MODEL_WORKER}.killed`);
    try {
      renameSync(join(MODEL_DIRECTORY, "kill-after-next-effect"), marker);
    } catch {
      return;
    }
    utimesSync(marker, new Date(), new Date());
    process.kill(process.pid, "SIGKILL");
  }
}

const app = new App();

function task(name, handler, options = {}) {
  const retry = { strategy: "fixed", base: SOON };
  return app.task(name, { maxRetries: 20, retry, ...options }, async (input, ctx) => handler(input, ctx, await World.open(input.seed, ctx)));
}

const work = task("work", async ({ path, seen, failure }, ctx, world) => {
  await world.pause(path);
  ctx.signal.throwIfAborted(); // the effect of a child that is cancelled is not its caller's to undo
  if (failure !== "silent") world.record(path, seen, failure === "fatal");
  if (failure) throw new Fatal(path);
  return path;
});

function release({ path }, ctx, world) {
  world.append("undo", path ?? ctx.previous);
  world.dieIfAsked();
}

const [undo, uniqueUndo] = [task("undo", release), task("unique undo", release, { unique: "{path}" })];

const saga = task("saga", async ({ seed, path, seen }, ctx, world) => {
  await ctx.step("book", () => (world.record(path, seen), path));
  await ctx.compensate("undo", undo.si({ seed, path }));
  return path;
});

task("root", async (_, ctx, world) => {
  try {
    return await new Interpreter(ctx, world).block(world.body, { path: "", label: "", seen: 0 });
  } catch (error) {
    if (error.name !== "Stopped") world.append("raise", [error.name]);
    throw error;
  }
});

/** Each statement gets its place: a path, the label of its branch, the checksum, and the signal of its race. */
class Interpreter {
  constructor(ctx, world) {
    Object.assign(this, { ctx, world });
  }

  async block(block, at) {
    let { seen } = at;
    for (const [number, [kind, option, emits, blocks]] of block.entries()) {
      seen = observe(seen, await this[kind]({ ...at, path: `${at.path}/${number}`, seen }, { option, emits, blocks }));
    }
    return seen;
  }

  /** The function of a step. It throws `error` the first time. */
  async act({ path, seen }, emits = "", error = undefined, isCaught = false) {
    const fails = !!error && !this.world.failed.includes(path);
    for (const value of fails && emits ? ["void"] : emits) await this.ctx.emit(value);
    await this.world.pause(path);
    this.world.record(path, seen, fails, isCaught || !fails);
    if (fails) throw error;
    return path;
  }

  child({ path, seen }, failure = "") {
    return work.s({ seed: this.world.seed, path, seen, failure });
  }

  refuse(at, name, emits = "") {
    return this.ctx.step(name, () => this.act(at, emits, new Refused(at.path), true));
  }

  step(at, { emits }) {
    return this.ctx.step(`${at.label}step`, () => this.act(at, emits));
  }

  flaky(at, { option, emits }) {
    const error = { error: new Error(), retry: new RetryLater(), snooze: new Snooze(SOON) }[option];
    return this.ctx.step(`${at.label}step`, () => this.act(at, emits, error));
  }

  refused(at, { emits }) {
    return this.refuse(at, `${at.label}refused`, emits).catch(only("Refused", () => "refused"));
  }

  fallback(at, { option, emits, blocks }) {
    const first = option === "step" ? this.refuse(at, `${at.label}step`, emits) : this.ctx.call(`${at.label}call`, this.child(at, "fatal"));
    return first.catch(only(option === "step" ? "Refused" : "TaskFailed", () => this.block(blocks[0], { ...at, path: `${at.path}-else` })));
  }

  recover(at, { option }) {
    return this.refuse(at, `${at.label}step`).catch(
      only("Refused", async (cause) => {
        await this.ctx.step(`alert ${at.path}`, () => this.act({ ...at, path: `${at.path}-alert` }));
        throw { raise: cause, retry: new RetryLater("again", { cause }), snooze: new Snooze(SOON, { cause }) }[option];
      }),
    );
  }

  fatal(at) {
    return this.ctx.step(`${at.label}step`, () => Promise.reject(new Fatal()));
  }

  failed_child(at) {
    return this.ctx.call(`${at.label}call`, this.child(at, "silent"));
  }

  unsaveable(at) {
    const backup = () => this.ctx.step("backup", () => this.act({ ...at, path: `${at.path}-backup` }));
    return this.ctx.step("post", () => this.act(at).then(() => new WeakMap())).catch(backup);
  }

  async stall(at) {
    await this.ctx.step("stalling", () => this.act(at));
    this.world.append("stall");
    throw new Snooze(SOON);
  }

  async emit(_, { emits }) {
    for (const value of emits) await this.ctx.emit(value);
  }

  async feed(at, { emits }) {
    const { readable, writable } = new TransformStream();
    const writer = writable.getWriter();
    const step = this.ctx.step("step", async () => {
      for (const value of emits) await writer.write(value).then(() => setTimeout(1));
      return this.act(at);
    });
    const close = () => writer.close();
    step.then(close, close);
    for await (const value of readable) await this.ctx.emit(value);
    return step;
  }

  sleep({ signal }) {
    return this.ctx.sleep("sleep", WAIT, { signal });
  }

  async signal({ path, label, signal }, { option }) {
    if (option !== "timeout") return this.ctx.waitForSignal(label + option, { signal });
    const value = await this.ctx.waitForSignal(`${label}a`, { timeout: WAIT }).catch(only("TimeoutError", () => null));
    this.world.append("choice", path, value !== null);
    return value;
  }

  call(at) {
    return this.ctx.call(`${at.label}call`, this.child(at), { signal: at.signal });
  }

  async book(at, { option }) {
    const [{ ctx }, { seed }, { path, seen }, name] = [this, this.world, at, `book ${at.path}.`];
    if (option === "saga") return ctx.call(name, saga.s({ seed, path, seen }));
    if (option === "compensate") return ctx.call(name, this.child(at), { compensate: undo.s({ seed }) });
    const booking = await (option === "call" ? ctx.call(name, this.child(at)) : ctx.step(name, () => this.act(at)));
    await ctx.compensate(`${at.label}undo`, (option === "unique" ? uniqueUndo : undo).si({ seed, path: booking }));
    return booking;
  }

  async loop(at, { blocks }) {
    let { seen } = at;
    for (let turn = 0; turn < LOOP_TURNS; turn++) seen = await this.block(blocks[0], { ...at, path: `${at.path}/${turn}`, seen });
    return seen;
  }

  async nest(at, { blocks }) {
    return (await this.ctx.step(`${at.label}nest`, async () => [at.path, await this.block(blocks[0], at)]))[1];
  }

  branches(at, blocks) {
    return blocks.map((block, number) => this.block(block, { ...at, path: `${at.path}/${number}`, label: `${at.label}${number}.` }));
  }

  gather(at, { blocks }) {
    return Promise.all(this.branches(at, blocks));
  }

  group(at, statement) {
    return this.gather(at, statement);
  }

  async wait(at, { blocks }) {
    const branches = this.branches(at, blocks);
    const pending = new Map(branches.map((branch, number) => [number, branch.then((result) => [number, result])]));
    for (let turn = 0; pending.size; turn++) {
      const [[number, result], path] = [await Promise.race(pending.values()), `${at.path}/ended${turn}`];
      pending.delete(number);
      this.world.append("choice", path, number);
      await this.ctx.step(`${at.label}ended`, () => this.act({ path, seen: observe(at.seen, result) }));
    }
    return Promise.all(branches);
  }

  async race(at, { blocks }) {
    const losers = new AbortController();
    const contestants = blocks.map(async (block, number) =>
      Pair.of(number, await this.block(block, { ...at, path: `${at.path}/${number}`, signal: losers.signal })),
    );
    const winner = await Promise.race(contestants).finally(() => losers.abort());
    this.world.append("choice", at.path, winner[0]);
    return winner;
  }

  async abort(at, { blocks: [[[, , emits]], others] }) {
    const losers = new AbortController();
    const first = this.refuse({ ...at, path: `${at.path}/0/0` }, `${at.label}aborting`, emits);
    const both = Promise.all([first, this.block(others, { ...at, path: `${at.path}/1`, signal: losers.signal })]);
    await both.finally(() => losers.abort()).catch(only("Refused", () => this.world.append("choice", at.path, 0)));
    return this.ctx.step(`${at.label}step`, () => this.act({ ...at, path: `${at.path}/0/0-after` }));
  }
}

/** An `except` clause. */
function only(name, handle) {
  return (error) => (error.name === name ? handle(error) : Promise.reject(error));
}

await app.work({ concurrency: 16, workerId: MODEL_WORKER });
