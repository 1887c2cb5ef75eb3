// The task of session.py, as a TypeScript task would be written. `typescript_conversations.py` runs it.
import { appendFileSync, renameSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

import { App, TimeoutError } from "../../../packaging/typescript/dist/index.mjs";

const { z } = createRequire(new URL("../../../packaging/typescript/", import.meta.url))("zod");
const { MODEL_DIRECTORY, MODEL_KILL_REQUEST, MODEL_PHASE, MODEL_WORKER } = process.env;
const SIGNALS = { say: z.array(z.string()) };

/** The seeds of the tasks that this process has run. */
const seeds = new Map();

function note(taskId, ...event) {
  appendFileSync(join(MODEL_DIRECTORY, `${seeds.get(taskId)}.jsonl`), `${JSON.stringify([taskId, ...event])}\n`);
}

/** Whether the change of a file succeeds. Such a change has one winner among all processes. */
function wins(change) {
  try {
    change();
    return true;
  } catch (error) {
    if (error.code === "EEXIST" || error.code === "ENOENT") return false;
    throw error;
  }
}

class Session {
  #branches = [];

  constructor(input, ctx) {
    this.input = input;
    this.plan = input.plan;
    this.release = input.plan.releases[MODEL_PHASE];
    this.handled = [...input.handled];
    this.ctx = ctx;
  }

  async run() {
    const { ctx } = this;
    await ctx.step("start", () => 0);
    if (this.release.has_extra_step) await ctx.step("extra", () => 0);
    const timeouts = await Promise.all(this.plan.waits.map((wait) => this.#serve(wait)));
    for (const branch of this.#branches) await branch;
    if (!timeouts.includes(true)) await ctx.continueAsNew({ ...this.input, handled: this.handled });
    await ctx.step("goodbye", () => this.#work("goodbye"));
    return this.handled;
  }

  /** Handle the messages of one round. Returns whether the wait has timed out. */
  async #serve(wait) {
    for (let count = 0; count < (this.plan.round_messages || Infinity); count++) {
      const message = await this.#receive(wait);
      if (!message) return true;
      const handling = this.#handle(message, this.handled.push(message.value[0]));
      if (this.plan.spawns) {
        handling.catch(() => undefined); // `run` awaits it
        this.#branches.push(handling);
      } else {
        await handling;
      }
    }
    return false;
  }

  async #receive(wait) {
    const timeout = `${this.plan.idle_ms}ms`;
    if (this.release.can_answer) return this.ctx.receive(wait, SIGNALS, { timeout, close: this.plan.closes });
    try {
      return { value: await this.ctx.waitForSignal(wait, { timeout }) };
    } catch (error) {
      if (error instanceof TimeoutError) return null;
      throw error;
    }
  }

  async #handle(message, place) {
    const [token, script] = message.value;
    for (const action of script.split(" ")) {
      if (action === "work" || action === "flaky") {
        await this.ctx.step(`work ${token}`, () => {
          if (this.release.has_bug) throw new ReferenceError("the planted bug");
          return this.#work(token, action === "flaky");
        });
      } else if (action === "sleep") await this.ctx.sleep(`sleep ${token}`, "5ms");
      else if (!this.release.can_answer) continue;
      else if (action === "reply" && !this.release.rejects) await message.reply([token, place]);
      else await message.reject(token);
    }
  }

  async #work(token, isFlaky) {
    await setTimeout(token.length % 3);
    const failure = join(MODEL_DIRECTORY, `${this.input.seed} ${token}.failed`);
    if (isFlaky && wins(() => writeFileSync(failure, "", { flag: "wx" }))) throw new Error("unavailable");
    note(this.ctx.taskId, "work", token);
    if (wins(() => renameSync(MODEL_KILL_REQUEST, join(MODEL_DIRECTORY, `${MODEL_WORKER}.killed`))))
      process.kill(process.pid, "SIGKILL");
  }
}

function log(fields, message) {
  if (fields.event === "task_parked" && seeds.has(fields.task_id)) note(fields.task_id, "parked", MODEL_PHASE, message);
  console.error(JSON.stringify({ ...fields, message }));
}

const app = new App({ replay: "strict", logger: { info: log, warn: log, error: log } });
for (const onExhausted of ["park", "dead_letter"]) {
  app.task(`session ${onExhausted}`, { onExhausted }, (input, ctx) => {
    seeds.set(ctx.taskId, input.seed);
    note(ctx.taskId, "run", MODEL_PHASE);
    return new Session(input, ctx).run();
  });
}
await app.work({ concurrency: 16, workerId: MODEL_WORKER, release: MODEL_PHASE });
