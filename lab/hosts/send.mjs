// Sends tasks as a web application does, and prints a line for each: `send.mjs SDK HABIT PAUSE QUEUE`.
import { setTimeout } from "node:timers/promises";

const SENDS_MAX = 100_000;
const [sdk, habit, pauseS, queue] = process.argv.slice(2);
const { App } = await import(sdk);
const shared = new App();
// Unanswered bytes make the SDK more patient, so there are both many small requests and a few large ones.
const data = new Uint8Array({ busy: 40 << 10, idle: 2 << 20, new: 0 }[habit]);

async function send() {
  const app = habit === "new" ? new App() : shared;
  const began_s = Date.now() / 1000;
  const sending = app.external("unserved", { queue }).send({ data });
  const error = await sending.then(() => "", String);
  console.log(JSON.stringify({ began_s, ended_s: Date.now() / 1000, error }));
  if (app !== shared) await app.close();
}

for (let count = 0; count < SENDS_MAX; count++) {
  const sending = send();
  if (habit !== "busy") await sending; // a busy server's requests do not wait for each other
  await setTimeout(pauseS * 1000);
}
