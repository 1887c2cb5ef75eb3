// Stopping a worker never fails a task. No task here allows a retry.
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { gate, reaches, serve, startProgram, until } from "./serving.mjs";

const STUBBORN = `task("run", () => new Promise(() => setInterval(() => process.stdout.write("writing\\n"), 5)));`;

// Timers of one process fire in order, so this Ctrl-C comes after the worker has forgotten the first.
const PRESS_AGAIN = `process.once("SIGINT", () =>
  setTimeout(() => setTimeout(() => setImmediate(() => process.kill(process.pid, "SIGINT")), 200)));`;

// Concurrent, because a process whose handler is stuck takes 10 s to exit.
describe("a handler that ignores its signal", { concurrency: true }, () => {
  for (const [what, options, signal] of [
    ["a second SIGINT", "", "SIGINT"],
    ["SIGQUIT", "", "SIGQUIT"],
    ["the end of the grace period", "{ gracefulShutdownTimeout: '10ms' }", "SIGTERM"],
  ]) {
    test(`${what} requeues its task, and the process ends once the program has flushed`, async (t) => {
      const worker = startProgram(
        t,
        `${STUBBORN} ${PRESS_AGAIN} await app.work(${options}); setTimeout(() => console.log("flushed"), 3000);`,
      );
      const handle = await worker.send("run");
      await worker.printed("writing");
      worker.child.kill(signal);
      assert.equal(await worker.exited, 0);
      assert.equal(await handle.status(), "pending");
      await worker.printed("signals: false");
      assert.match(worker.output(), /flushed/);
      assert.equal(/drain_cut_short.*npm/.test(worker.output()), signal === "SIGINT");
    });
  }
});

test("a task finishes after SIGHUP, although nothing reads the worker's output", async (t) => {
  const worker = startProgram(
    t,
    `task("run", async (_, ctx) => {
      for (let left = 5; left; left -= ctx.draining) await new Promise((go) => process.stdout.write("line\\n", () => setTimeout(go, 2)));
    });
    await app.work();`,
  );
  const handle = await worker.send("run");
  await worker.printed("line");
  worker.child.stdout.destroy();
  worker.child.stderr.destroy();
  worker.child.kill("SIGHUP");
  await handle.result();
  assert.equal(await worker.exited, 0);
});

for (const isBusy of [true, false]) {
  test(`a signal that npm passes on at once is the same request to ${isBusy ? "a busy" : "an idle"} worker`, async (t) => {
    const worker = startProgram(
      t,
      `let repeated;
      const repeat = new Promise((resolve) => (repeated = resolve));
      process.once("SIGTERM", () => {
        process.once("SIGTERM", repeated);
        process.kill(process.pid, "SIGTERM");
      });
      task("run", (_, ctx) => ctx.step("charge", () => (console.log("began"), repeat.then(() => new Promise((done) => setImmediate(done))))));
      await app.work();
      console.log("cleaned up");`,
    );
    const handle = isBusy && (await worker.send("run"));
    await worker.printed(isBusy ? "began" : '"ready"');
    worker.child.kill("SIGTERM");
    assert.equal(await worker.exited, 0);
    await worker.printed("cleaned up");
    assert.doesNotMatch(worker.output(), /drain_cut_short/);
    if (handle) assert.equal(await handle.status(), "completed");
  });
}

const WAIT = "echo began >&2; exec sleep 60";
const STDIO = "{ stdio: 'inherit' }";
const exitOf = (script) => `once(child.spawn("sh", ["-c", "${script}"], ${STDIO}), "exit")`;

for (const [what, body] of Object.entries({
  "a command": `assert.equal((await ${exitOf(WAIT)})[0], 0)`,
  "a command that catches it": `assert.equal((await ${exitOf("trap 'exit 255' TERM; echo began; while :; do sleep 1; done")})[0], 0)`,
  execSync: `child.execSync("${WAIT}", ${STDIO})`,
  spawnSync: `assert.equal(child.spawnSync("sh", ["-c", "${WAIT}"], ${STDIO}).status, 0)`,
  "the command of a step that returns": `await ctx.step("run", () => ${exitOf(WAIT)})`,
  "the command of a step whose failure is caught": `await ctx.step("run", () => child.execSync("${WAIT}", ${STDIO})).catch(() => {})`,
})) {
  test(`a signal to the process group that ends ${what} requeues the task`, async (t) => {
    const worker = startProgram(
      t,
      `import assert from "node:assert"; import child from "node:child_process"; import { once } from "node:events";
      task("run", async (_, ctx) => { ${body} });
      await app.work();`,
    );
    const handle = await worker.send("run");
    await worker.printed("began");
    process.kill(-worker.child.pid, "SIGTERM");
    assert.equal(await worker.exited, 0);
    assert.equal(await handle.status(), "pending");
  });
}

test("a program keeps its own listener for SIGHUP", async (t) => {
  const worker = startProgram(
    t,
    `task("run", () => 1); process.on("SIGHUP", () => console.log("reloaded")); await app.work();`,
  );
  await worker.printed('"ready"');
  worker.child.kill("SIGHUP");
  await worker.printed("reloaded");
  assert.equal(await (await worker.send("run")).result(), 1);
});

test("without signals, app.drain stops the worker, and a failure during the drain counts", async (t) => {
  const [listeners, started] = [process.listenerCount("SIGTERM"), gate()];
  const run = async (_, ctx) => {
    started.open(ctx.draining);
    await until(() => ctx.draining);
    throw new Error("its own fault");
  };
  const tasks = serve(t, { run }, { signals: false, gracefulShutdownTimeout: "1m" });
  const handle = await tasks.run.send({}, { maxRetries: 0 });
  assert.equal(await started, false);
  assert.equal(process.listenerCount("SIGTERM"), listeners);
  await tasks.app.drain();
  await reaches(handle, "dead_letter");
});
