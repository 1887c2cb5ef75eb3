// Sends tasks as a web application does, and prints a line for each: `send.mjs SDK HABIT PAUSE QUEUE`.
// After SIGTERM, it finishes its calls and exits.
import { setTimeout } from "node:timers/promises";

const SENDS_MAX = 100_000;
const CROWD = 50;
const [sdk, habit, pauseS, queue] = process.argv.slice(2);
const { App } = await import(sdk);
const shared = Array.from({ length: habit === "crowd" ? CROWD : 1 }, () => new App());
// Unanswered bytes make the SDK more patient, so there are both many small requests and a few large ones.
const data = new Uint8Array({ busy: 40 << 10, idle: 2 << 20 }[habit] ?? 0);
const stopping = new AbortController();
process.on("SIGTERM", () => stopping.abort());

async function send(number) {
  const app = habit === "new" ? new App() : shared[number % shared.length];
  const began_s = Date.now() / 1000;
  const sending = app.external("unserved", { queue }).send({ data });
  const outcome = await sending.then(
    ({ id }) => ({ error: "", task_id: id }),
    (error) => ({ error: String(error), task_id: "" }),
  );
  console.log(JSON.stringify({ began_s, ended_s: Date.now() / 1000, ...outcome }));
  if (habit === "new") await app.close();
}

const calls = [];
while (calls.length < SENDS_MAX && !stopping.signal.aborted) {
  const sending = send(calls.length);
  calls.push(sending);
  if (habit !== "busy" && habit !== "crowd") await sending; // a busy server's requests do not wait for each other
  await setTimeout(pauseS * 1000, null, { signal: stopping.signal }).catch(() => {});
}
await Promise.all(calls);
await Promise.all(shared.map((app) => app.close()));
