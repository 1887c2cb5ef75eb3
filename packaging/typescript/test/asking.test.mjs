// Asking between Node programs. tests/conformance has Python callers and tasks, kills, and generated conversations.
import assert from "node:assert/strict";
import { createHash, randomUUID } from "node:crypto";
import { after, before, describe, test } from "node:test";

import * as tq from "tq-sdk";
import { startBroker } from "tq-sdk/testing";
import { z } from "zod";

import { gate, reaches, until } from "./serving.mjs";

const START = { start: true };
const echo = (message) => message.reply(message.value);

/** A handler that gives each message to `handle`, and ends at "bye". */
const answering =
  (handle, signals = ["say"]) =>
  async (_, ctx) => {
    for (;;) {
      const message = await ctx.receive("next", signals);
      if (message.value === "bye") return;
      await handle(message, ctx);
    }
  };

/** Run a task with a unique key until the test ends. `deploy` replaces its handler with that of another release. */
function serve(t, handler, { offload, replay = "strict", ...options } = {}) {
  const [queue, log] = [randomUUID(), []];
  const note = ({ event }, message) => log.push(`${event}: ${message}`);
  const declared = { queue, unique: "{user}", ...options };
  let worker;
  async function deploy(release, code, meanwhile) {
    await worker?.stop();
    if (meanwhile) await meanwhile();
    const app = new tq.App({ replay, offload, logger: { info() {}, warn: note, error: note } });
    app.task("session", declared, code);
    const stop = new AbortController();
    const working = app.work({ queues: [queue], release, signals: false, signal: stop.signal });
    worker = { stop: () => (stop.abort(), working) };
  }
  deploy("v1", handler);
  t.after(() => worker.stop());
  const session = new tq.App({ offload }).external("session", declared).s({ user: queue });
  const logged = (pattern) => until(() => log.some((line) => pattern.test(line)));
  return { session, deploy, log, logged };
}

describe("asking", { concurrency: true }, () => {
  test("a replay fails if a lost error class makes it reply to a message that it had rejected", async (t) => {
    class Declined extends Error {}
    const paying = answering((message, ctx) =>
      ctx
        .step("charge", () => Promise.reject(new Declined("declined")))
        .catch((error) =>
          error instanceof Declined ? message.reject("declined") : message.reply("pending"),
        ),
    );
    const { session } = serve(t, paying, { replay: "lenient", maxRetries: 0 });
    const handle = await session.send();
    await assert.rejects(handle.ask("say"), tq.Rejected);
    await reaches(handle, "blocked");

    await handle.signal("say", "bye");

    await assert.rejects(handle.result(), /lacks .*Declined.* replies to the message 'say'/);
  });

  test("each caller gets the answer to its own message", async (t) => {
    const { session } = serve(
      t,
      answering((message) => (message.value ? echo(message) : message.reject("empty"))),
    );

    assert.deepEqual(await Promise.all([1, 2, 3].map((n) => session.ask("say", n, START))), [1, 2, 3]);
    await assert.rejects(
      session.ask("say", null, START),
      (error) => error instanceof tq.Rejected && error.reason === "empty",
    );
    assert.equal(await session.ask("say", "7", { schema: z.coerce.number(), start: true }), 7);
    await assert.rejects(session.ask("say", "7", { schema: z.number(), start: true }), tq.InvalidInput);
    await assert.rejects(session.ask("say", "bye", START), tq.NoReply);
  });

  test("a key names the message as it does in Python", async (t) => {
    const handle = await serve(
      t,
      answering((message) => message.reply([message.id, message.value])),
    ).session.send();

    const [id] = await handle.ask("say", "tea", { key: "clé" });

    const digest = createHash("sha256")
      .update(handle.id.replaceAll("-", ""), "hex")
      .update("clé")
      .digest("hex");
    assert.equal(id.replaceAll("-", ""), digest.slice(0, 32));
    assert.deepEqual(await handle.ask("say", "coffee", { key: "clé" }), [id, "tea"]);
  });

  test("only a signal with a known key is dropped", async (t) => {
    const { session } = serve(t, (input, ctx) => {
      const heard = [];
      return answering((message) => (heard.push(message.value), message.reply(heard)))(input, ctx);
    });

    const handle = await session.signal("say", 1, { key: "a", start: true });
    await handle.ask("say", 2, { key: "b" });
    for (const receiver of [session, handle]) {
      for (const key of ["a", "b"]) await receiver.signal("say", "again", { key });
      await receiver.signal("say", 3);
    }

    assert.deepEqual(await handle.ask("say", 4), [1, 2, 3, 3, 4]);
    await assert.rejects(handle.signal("say", 5, { key: "k".repeat(201) }), /1 to 200/);
  });

  test("the message outlives a timeout or an abort, and the error names its key", async (t) => {
    const [aborting, open] = [new AbortController(), gate()];
    const slowly = async (message, ctx) => {
      await ctx.step(`think ${message.id}`, () => (aborting.abort(), open));
      await echo(message);
    };
    const handle = await serve(t, answering(slowly)).session.send();

    const asking = handle.ask("say", "milk", { key: "k", signal: aborting.signal });
    await assert.rejects(asking, { name: "AbortError" });
    const error = await handle.ask("say", "tea", { timeout: 0 }).catch((error) => error);
    open.open();

    assert.ok(error instanceof tq.TimeoutError);
    assert.equal(await handle.ask("say", "coffee", { key: /key: "(.+)"/.exec(error.message)[1] }), "tea");
    assert.equal(await handle.ask("say", "coffee", { key: "k" }), "milk");
  });

  test("an asked value that fails its schema is rejected, and the task goes on", async (t) => {
    const schemas = { say: z.object({ count: z.number().default(1) }), big: z.string().transform(BigInt) };
    const { session } = serve(t, answering(echo, schemas));

    await assert.rejects(session.ask("say", { count: "2" }, START), {
      reason: /does not fit its schema: value\.count/,
    });
    await assert.rejects(session.ask("big", "x", START), { reason: /SyntaxError/ });
    assert.deepEqual(
      [await session.ask("say", {}, START), await session.ask("big", "2", START)],
      [{ count: 1 }, 2],
    );
  });

  test("a closed task refuses signals until it has ended, and then another starts", async (t) => {
    const [closed, open] = [gate(), gate()];
    let firstId;
    const { session } = serve(t, async (_, ctx) => {
      const timeout = (firstId ??= ctx.taskId) === ctx.taskId ? 0 : "1h";
      const message = await ctx.receive("next", ["say"], { timeout, close: true });
      await (message ? message.reply(ctx.taskId) : ctx.step("save", () => (closed.open(), open)));
    });
    const first = await session.send();
    await closed;

    await assert.rejects(first.ask("say"), { name: "InvalidStatus", message: /has closed/ });
    await assert.rejects(
      session.signal("say", 1, { timeout: "50ms", start: true }),
      /no other task could start within 0.05 s/,
    );
    const asking = session.ask("say", 1, { timeout: null, start: true });
    open.open();

    assert.notEqual(await asking, first.id);
  });

  test("uniqueTtl is named at once", async (t) => {
    const { session } = serve(t, answering(echo), { uniqueTtl: "1d" });
    await (await session.signal("say", "bye", START)).result();

    await assert.rejects(session.signal("say", 1, { timeout: null, start: true }), /uniqueTtl/);
  });

  test("a bad call starts no task", async () => {
    const [app, taskId] = [new tq.App(), randomUUID()];
    const session = app.external("unserved", { unique: "{user}" }).s({ user: taskId }, { taskId });
    const calls = [
      [() => session.ask("say", 1, { key: "", start: true }), /key is ''/],
      [() => session.ask("say", 1, { key: "k".repeat(201), start: true }), /1 to 200/],
      [() => session.ask("", null, START), /name is ''/],
      [() => session.ask("say", 1, { schema: Number, start: true }), /Standard Schema/],
      [() => session.ask("say", 1, { timeout: "soon", start: true }), /timeout/],
      [() => session.signal("say", 1, { key: "", start: true }), /key is ''/],
      [() => session.signal("say", new Error(), START), /the signal 'say'/],
      [() => tq.chain(session).ask("say"), /chain or group/],
      [() => app.external("unserved").s({}, { taskId }).signal("say"), /has no unique key/],
    ];

    for (const [call, message] of calls) await assert.rejects(call, { name: "BadRequest", message });
    await assert.rejects(app.handle(taskId).status(), tq.TaskNotFound);
  });

  for (const [mistake, cause] of [
    [(message, ctx) => ctx.step("s", () => message.reply()), /message.reply outside steps/],
    [(message, ctx) => ctx.step("s", () => message.reject("no")), /message.reject outside steps/],
    [(_, ctx) => ctx.step("s", () => ctx.receive("r", ["say"])), /ctx.receive outside steps/],
    [(_, ctx) => ctx.receive("r", "say"), /must be an array/],
    [(_, ctx) => ctx.receive("r", { say: String }), /Standard Schema/],
    [(_, ctx) => ctx.receive("r", ["say"], { close: 1 }), /true or false/],
    [(message) => message.reply(new Error()), /the reply to 'say'/],
    [(_, ctx) => new tq.App().handle(ctx.taskId).ask("say", 1, { key: "k" }), /cannot ask itself/],
  ]) {
    test(`a mistake fails the task: ${cause.source}`, async (t) => {
      const handle = await serve(t, answering(mistake), { maxRetries: 0 }).session.send();

      await assert.rejects(handle.ask("say"), tq.NoReply);
      await assert.rejects(handle.result(), { error: cause });
    });
  }

  test("a task can reject what it cannot reply", async (t) => {
    const sized = (message) =>
      message.reply("x".repeat(message.value)).catch(({ name }) => message.reject(name));
    const { session } = serve(t, answering(sized));

    await assert.rejects(session.ask("say", 11 * 2 ** 20, START), { reason: "PayloadTooLarge" });
    assert.equal(await session.ask("say", 1, START), "x");
  });

  test("large values and replies are offloaded", async (t) => {
    const objects = new Map();
    const store = {
      get: async (name) => objects.get(name),
      put: async (name, data) => objects.set(name, data),
    };
    const { session } = serve(
      t,
      answering((message) => message.reply(`${message.value}!`)),
      { offload: { store } },
    );
    const large = "x".repeat(2 ** 21);

    assert.ok((await session.ask("say", large, START)) === `${large}!`);
  });

  test("a second answer is ignored with a warning, and a plain signal needs none", async (t) => {
    const twice = async (message) => (await echo(message), message.reject("late"));
    const { session, log } = serve(t, answering(twice));

    assert.equal(await session.ask("say", 1, START), 1);
    await session.signal("say", 2, START);
    await (await session.signal("say", "bye", START)).result();

    assert.deepEqual(log, [
      "answer_ignored: the message 'say' already has an answer, so its caller does not get this one",
    ]);
  });

  test("a task that asks inside a step gets the same rejection in a replay", async (t) => {
    const other = serve(
      t,
      answering((message) => message.reject("sold out")),
    ).session;
    const { session, log } = serve(t, async (_, ctx) => {
      const error = await ctx
        .step("add", () => other.ask("say", 1, { key: ctx.taskId, start: true }))
        .catch((error) => error);
      await ctx.waitForSignal("go");
      return error instanceof tq.Rejected && error.reason;
    });
    const handle = await session.send();
    await reaches(handle, "blocked");
    await handle.signal("go");

    assert.deepEqual([await handle.result(), log], ["sold out", []]);
  });
});

describe("a deploy", { concurrency: true }, () => {
  const once = (receive) => async (_, ctx) => {
    await receive(ctx);
    await ctx.step("after", () => 1);
    await ctx.waitForSignal("go");
  };
  const replying = (value, schema = z.number()) =>
    once(async (ctx) => (await ctx.receive("say", { say: schema })).reply(value));

  for (const verb of ["ask", "signal"]) {
    test(`of a stricter schema parks a task that has used the value of ${verb}`, async (t) => {
      const { session, deploy, logged } = serve(t, replying("old"));
      await session[verb]("say", 1, START);
      const handle = await session.send();
      await reaches(handle, "blocked");

      await deploy("v2", replying("new", z.string()));
      await handle.signal("go");
      await logged(/task_parked.*does not fit its schema/);
      await deploy("v3", replying("new"));

      assert.equal(await handle.result(), null);
    });
  }

  test("turns waitForSignal into a receive that answers late", async (t) => {
    const { session, deploy, logged } = serve(
      t,
      once((ctx) => ctx.waitForSignal("say")),
    );
    await assert.rejects(session.ask("say", 1, { key: "k", timeout: 0, start: true }), tq.TimeoutError);
    await logged(/message_not_answered/);
    const handle = await session.send();
    await reaches(handle, "blocked");

    await deploy("v2", replying("late"));
    await handle.signal("go");
    await handle.result();

    assert.equal(await handle.ask("say", 1, { key: "k" }), "late");
  });

  test("gives a wait the oldest of the new code's signals", async (t) => {
    const deciding = (names) => async (_, ctx) => (await ctx.receive("decision", names)).name;
    const { session, deploy } = serve(t, deciding(["approve"]));
    const handle = await session.send();
    await reaches(handle, "blocked");

    await deploy("v2", deciding(["approve", "withdraw"]), async () => {
      await handle.signal("withdraw");
      await handle.signal("approve");
    });

    assert.equal(await handle.result(), "withdraw");
  });

  test("adds a name to a wait that is open", async (t) => {
    const racing = (names) => async (_, ctx) => {
      const [message] = await Promise.all([ctx.receive("next", names), ctx.waitForSignal("go")]);
      await message.reply(message.name);
    };
    const { session, deploy } = serve(t, racing(["say"]));
    const handle = await session.send();
    await reaches(handle, "blocked");

    await deploy("v2", racing(["say", "shout"]));
    await handle.signal("go");

    assert.equal(await handle.ask("shout"), "shout");
  });
});

describe("with the test helper", () => {
  let broker;
  before(async () => (broker = await startBroker()));
  after(() => broker.stop());

  test("a plain signal that fails its schema waits for a newer worker, and is then skipped", async () => {
    const events = [];
    const note = ({ event }) => events.push(event);
    const app = new tq.App({ replay: "strict", logger: { info() {}, warn: note, error: note } });
    const task = app.task("first", { unique: "{user}", maxRetries: 0 }, async (_, ctx) => {
      const next = () => ctx.receive("next", { say: z.number() });
      const [message] = await Promise.all([next(), ctx.receive("other", ["stop"])]);
      return message.value;
    });
    const session = task.s({ user: "ann" });
    broker.connect(app);
    const handle = await session.signal("say", "one", START);
    await session.signal("say", 2, START);
    await session.signal("stop", null, START);
    await broker.serve(app);

    assert.equal(await broker.finish(handle), 2);
    assert.deepEqual(events, ["signal_not_decoded", "signal_rejected"]);
  });

  test("a wait that has skipped a signal parks its task instead of timing out", async () => {
    const app = new tq.App({ logger: { info() {}, warn() {}, error() {} } });
    const task = app.task("paying", (_, ctx) =>
      ctx.receive("next", { paid: z.number() }, { timeout: "50ms" }),
    );
    broker.connect(app);
    const handle = await task.send();
    await handle.signal("paid", "five");
    await broker.serve(app);

    await assert.rejects(broker.finish(handle), /times out, although a signal came.*--from-step 'next#1'/s);
  });
});
