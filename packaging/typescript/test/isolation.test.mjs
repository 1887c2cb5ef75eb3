// A task's fault stays with that task, and its error reveals no credentials.
import assert from "node:assert/strict";
import { once } from "node:events";
import { cpSync, mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { describe, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { inspect } from "node:util";

import axios from "axios";
import Decimal from "decimal.js";
import * as tq from "tq-sdk";

import { gate, reaches, resultOf, serve, startProgram, until } from "./serving.mjs";

const SECRETS = /s3cret|4242/;

async function refusedPayment(t) {
  const server = createServer((_, response) => response.writeHead(404).end()).listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => server.close());
  const options = { headers: { Authorization: "Bearer s3cret", Connection: "close" }, proxy: false };
  return axios
    .post(`http://127.0.0.1:${server.address().port}`, { card: "4242 1" }, options)
    .catch((error) => error);
}

test("an error is stored with its name, message, stack and causes, and no other property", async (t) => {
  const refused = await refusedPayment(t);
  const cases = [
    [refused, /^AxiosError: Request failed with status code 404\n {4}at /],
    [new Error("unpaid", { cause: refused }), /^Error: unpaid\n {4}at [^]*\nCaused by: AxiosError: Request/],
    [
      new AggregateError([refused, new TypeError("two")], "both"),
      /Caused by: AxiosError[^]*Caused by: TypeError: two/,
    ],
    [
      new Error("unpaid", { cause: { token: "s3cret" } }),
      /Caused by: an object with the properties \[ 'token' \]/,
    ],
    [{ headers: { authorization: "s3cret" } }, /^the handler threw an object with the properties/],
    [refused.toJSON(), /^AxiosError: Request failed/],
    [Object.create(null), /^the handler threw an object/],
    [Object.defineProperty({}, "message", { get: assert.fail }), /cannot be read/],
  ];
  const { run } = serve(t, { run: ({ index }) => Promise.reject(cases[index][0]) });
  for (const [index, [, expected]] of cases.entries()) {
    const { error } = await resultOf(run, { index }, { maxRetries: 0 }).catch((failure) => failure);
    assert.match(error, expected);
    assert.doesNotMatch(error.replaceAll(/\n {4}at .*/g, ""), SECRETS);
  }
});

test("a handled failure is saved with its data, but without the request or credentials", async (t) => {
  const request = { headers: { "X-Key": "s3cret" }, body: "4242" };
  const own = Object.assign(new Error("no"), { request, body: { code: 7, access_token: "s3cret" } });
  Object.assign(own, {
    input: "postgres://u:s3cret@h/db",
    secretAccessKey: "s3cret",
    rawHeaders: ["s3cret"],
  });
  const [errors, replayed] = [[await refusedPayment(t), own, { request }], []];
  const { run } = serve(t, {
    async run(_, ctx) {
      replayed.length = 0;
      for (const error of errors)
        await ctx.step("pay", () => Promise.reject(error)).catch((each) => replayed.push(each));
      await ctx.waitForSignal("go");
    },
  });
  const handle = await run.send();
  await reaches(handle, "blocked");
  await handle.signal("go");
  await handle.result();
  assert.deepEqual([replayed[0].status, replayed[1].body], [404, { code: 7 }]);
  assert.doesNotMatch(inspect(replayed, { depth: null }), SECRETS);
});

test("a value with a toJSON is saved as that, in every place", async (t) => {
  const price = new Decimal("1.10");
  const { run } = serve(t, {
    async run(input, ctx) {
      await ctx.emit(price);
      return [input.price, await ctx.step("price", () => ({ price })), await ctx.waitForSignal("go"), price];
    },
  });
  const handle = await run.send({ price });
  await handle.signal("go", new URL("tq://x"));
  assert.deepEqual(await handle.result(), ["1.1", { price: "1.1" }, "tq://x", "1.1"]);
  assert.equal((await handle.stream().next()).value, "1.1");
  await assert.rejects(run.send({ error: await refusedPayment(t) }), /input.error is a AxiosError/);
  const endless = { toJSON: () => endless };
  await assert.rejects(run.send({ endless }), /contains itself/);
});

function loadCopy(t) {
  const directory = mkdtempSync(fileURLToPath(new URL("../node_modules/.copy-", import.meta.url)));
  t.after(() => rmSync(directory, { recursive: true }));
  cpSync(new URL("../dist", import.meta.url), directory, { recursive: true });
  return createRequire(import.meta.url)(`${directory}/index.js`);
}

test("every class is recognized across copies, and an application's subclass stays its own", (t) => {
  const copy = loadCopy(t);
  const classes = Object.keys(copy).filter((name) => /^[A-Z]/.test(name));
  assert.notEqual(copy.Fatal, tq.Fatal);
  for (const name of classes) {
    class Own extends copy[name] {}
    for (const other of classes) {
      const expected = name === other || Object.prototype.isPrototypeOf.call(copy[other], copy[name]);
      assert.equal(Object.create(Own.prototype) instanceof tq[other], expected, `${name} and ${other}`);
    }
    assert.ok(Object.create(Own.prototype) instanceof Own);
    assert.ok(![Object.create(tq[name].prototype), null, 1].some((each) => each instanceof Own));
  }
});

test("a worker obeys the outcomes and workflows of another copy", async (t) => {
  const copy = loadCopy(t);
  const tasks = serve(t, {
    fatal: () => Promise.reject(new copy.Fatal("no")),
    snooze: (_, { attempt }) => (attempt > 1 ? "woke" : Promise.reject(new copy.Snooze("1ms"))),
    parent: (_, ctx) => ctx.call("child", copy.chain(tasks.snooze.s({}, { maxRetries: 0 }))),
  });
  await assert.rejects(
    resultOf(tasks.fatal),
    (error) => error instanceof copy.TaskFailed && error.cause === "fatal",
  );
  assert.equal(await resultOf(tasks.parent), "woke");
});

const boom = () => assert.fail("boom");
const forever = () => new Promise(() => {});

for (const [what, faulty] of Object.entries({
  "an unhandled rejection": () => (Promise.resolve().then(boom), setTimeout(50)),
  "an exception in a timer": () => new Promise(() => globalThis.setTimeout(boom)),
  "an exception in a tick": () => new Promise(() => process.nextTick(boom)),
  "a branch that fails before it is awaited": async (_, ctx) => {
    const branch = async (name, work) => await ctx.step(name, work);
    const [slow, failing] = [branch("slow", () => setTimeout(50)), branch("failing", boom)];
    await slow;
    await failing;
  },
})) {
  test(`${what} fails only its own task`, async (t) => {
    const release = gate();
    const tasks = serve(t, { faulty, healthy: (_, ctx) => release.then(() => ctx.attempt) });
    const healthy = await tasks.healthy.send();
    await assert.rejects(resultOf(tasks.faulty, {}, { maxRetries: 0 }), {
      cause: "error",
      error: /boom\n {4}at /,
    });
    release.open();
    assert.equal(await healthy.result(), 1);
  });
}

test("a step with an unhandled rejection is saved, so the retry does not repeat it", async (t) => {
  let calls = 0;
  const { run } = serve(t, {
    run: (_, ctx) =>
      ctx
        .step("charge", () => (Promise.resolve().then(boom), setTimeout(20, ++calls)))
        .then(() => ctx.attempt),
  });
  assert.deepEqual([await resultOf(run), calls], [2, 1]);
});

test("an error after the task has ended, or in a listener of its signal, is only logged", async (t) => {
  const { late, listens, warnings } = serve(t, {
    late: () => void globalThis.setTimeout(boom, 5),
    listens: (_, { signal }) => (signal.addEventListener("abort", boom), once(signal, "abort")),
  });
  await resultOf(late);
  await assert.rejects(resultOf(listens, {}, { timeout: "20ms", maxRetries: 0 }), { cause: "timeout" });
  await until(() => warnings.filter((event) => event === "stray_error").length === 2);
});

describe("with real waits", { concurrency: true }, () => {
  for (const fault of ["Promise.reject(new Error('host'))", "throw new Error('host')"]) {
    test(`the host program still dies of: ${fault}`, async (t) => {
      const worker = startProgram(
        t,
        `task("run", () => 1); process.on("SIGUSR2", () => { ${fault} }); await app.work();`,
      );
      await (await worker.send("run")).result();
      worker.child.kill("SIGUSR2");
      assert.equal(await worker.exited, 1);
      await worker.printed("Error: host");
    });
  }

  test("a task's error reaches no listener that exits, even after a library has reset process.emit", async (t) => {
    const worker = startProgram(
      t,
      `const { emit } = process;
      process.on("unhandledRejection", () => process.exit(1));
      task("run", () => { process.emit = emit; Promise.reject(new Error("boom")); return new Promise(setImmediate); });
      await app.work();`,
    );
    await assert.rejects((await worker.send("run")).result(), {
      cause: "error",
      error: /^Error: boom[^]*add \.catch\(\)/,
    });
  });

  test("handlers that never end lose their slots, after a timeout or a cancel", async (t) => {
    const worker = startProgram(
      t,
      `task("hang", ${forever}); task("next", () => 1); await app.work({ concurrency: 2 });`,
    );
    const cancelled = await worker.send("hang");
    await reaches(cancelled, "in_progress");
    await cancelled.cancel({ force: true });
    await assert.rejects((await worker.send("hang", {}, { timeout: "20ms" })).result(), { cause: "timeout" });
    assert.equal(await (await worker.send("next", {}, { timeout: "1s" })).result(), 1);
    await until(() => worker.output().split("handler_abandoned").length === 3);
  });

  test("a step that an exception keeps from settling fails its task with that exception", async (t) => {
    const step = `ctx.step("s", () => new Promise(() => setTimeout(() => { throw new Error("boom") })))`;
    const worker = startProgram(t, `task("run", (_, ctx) => ${step}); await app.work();`);
    await assert.rejects((await worker.send("run")).result(), { cause: "error", error: /boom/ });
  });

  test("a worker with too many handlers that never end drains and says why", async (t) => {
    const worker = startProgram(t, `task("hang", ${forever}); await app.work({ concurrency: 1000 });`);
    const hang = new tq.App().external("hang", { queue: worker.queue, timeout: "100ms", maxRetries: 0 });
    await hang.sendMany(Array(1000).fill({}));
    assert.equal(await worker.exited, 1);
    await worker.printed("TooManyAbandoned: 1000 stopped handlers");
  });
});
