// The task of task.py, as a TypeScript task would be written. `real.py` runs it.
import { appendFileSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

const { MODEL_DIRECTORY, MODEL_RELEASE, MODEL_SDK, MODEL_WORKER } = process.env;
const { App } = await import(join(MODEL_SDK, "dist/index.mjs"));
const { z } = createRequire(`${MODEL_SDK}/`)("zod");
const WAIT = "150ms";
const isFirst = MODEL_RELEASE === "first";

/** Returns a function that runs at most this many jobs at a time, in order. */
function limiter(permits) {
  const waiting = [];
  return async (job) => {
    if (--permits < 0) await new Promise((resolve) => waiting.push(resolve));
    try {
      return await job();
    } finally {
      permits++;
      waiting.shift()?.();
    }
  };
}

async function nested(branch, levels) {
  await (levels ? Promise.all([nested(branch, levels - 1)]) : branch());
}

class Interpreter {
  constructor(program, ctx) {
    this.program = program;
    this.ctx = ctx;
    this.path = join(MODEL_DIRECTORY, `${program.seed}.jsonl`);
  }

  async run() {
    if (this.program.has_prelude) await this.#step("plan");
    const result = await this[this.program.kind]();
    this.#note("result", result);
    await this.ctx.waitForSignal("end");
    return result;
  }

  async background() {
    const { size, nesting, branch_ending: ending } = this.program;
    const [copied, cancel] = [[], new AbortController()];
    let isStopped = false;
    const copy = async () => {
      for (let number = 0; number < size && !isStopped; number++) {
        copied.push(await this.#step(`copy ${number}`, number));
        this.#note("copied", number);
      }
      while (ending !== "returns" && !isStopped)
        await this.ctx.sleep("idle", ending === "polls" ? "1s" : "1h", { signal: cancel.signal });
    };
    const branch = nested(copy, nesting);
    branch.catch(() => undefined); // it is cancelled or awaited below
    await this.#wait(this.program.wait);
    isStopped = true;
    const seen = copied.length;
    this.#note("saw", seen);
    if (ending === "cancelled") cancel.abort();
    else await branch;
    return this.#step("bill", seen);
  }

  async locks() {
    const { size, permits, culprit } = this.program;
    const [taken, limit] = [[], limiter(permits)];
    const book = async (number) => {
      const fault = number === culprit ? this.program.fault : "";
      const seat = await this.#step(`book ${number}`, taken.length, fault);
      if (fault === "typo" && isFirst) throw new ReferenceError("the planted typo");
      await this.#step(`confirm ${number}`);
      taken.push(seat);
    };
    await this.#join(Array.from({ length: size }, (_, number) => () => limit(() => book(number))));
    return taken;
  }

  async questions() {
    const { fault } = this.program;
    const answer = async () => {
      for (let number = 0; ; number++) {
        const message = await this.ctx.receive("next", ["status", "close"]);
        if (message.name === "close") return;
        if (fault === "flaky") await this.#step(`answer ${number}`, number, fault);
        await message.reply(number);
      }
    };
    const charge = () => this.#step("charge", 0, fault === "flaky" ? "" : fault, 20);
    await this.#join(this.program.does_function_answer ? [charge, answer] : [answer, charge]);
    return null;
  }

  /** Only `receive` has a schema. */
  async malformed() {
    return this.#step("use", (await this.#wait("receive")).value);
  }

  #wait(form) {
    if (form === "signal") return this.ctx.waitForSignal("go");
    if (form === "receive") return this.ctx.receive("next", { go: z.number() });
    return form === "sleep" ? this.ctx.sleep("pause", WAIT) : this.ctx.call("child", child.s());
  }

  #join(branches) {
    return Promise.all(branches.map((each) => nested(each, this.program.nesting)));
  }

  #step(name, value = 0, fault = "", extraMs = 0) {
    return this.ctx.step(name, async () => {
      const durationMs = this.program.step_ms + extraMs;
      if (durationMs) await setTimeout(durationMs);
      const isFlaky = fault === "flaky" && !readFileSync(this.path, "utf8").includes(`["failed","${name}"]`);
      if (isFlaky || (fault === "broken" && isFirst)) {
        this.#note("failed", name);
        throw new Error(name);
      }
      this.#note("did", name);
      return value;
    });
  }

  #note(...note) {
    appendFileSync(this.path, `${JSON.stringify(note)}\n`);
  }
}

const app = new App({ onExhausted: "park" });
const child = app.task("child", (_, ctx) => ctx.sleep("work", WAIT));
for (const replay of ["strict", "lenient"])
  app.task(replay, { replay }, ({ program }, ctx) => new Interpreter(program, ctx).run());
await app.work({ concurrency: 16, workerId: MODEL_WORKER, release: MODEL_RELEASE });
