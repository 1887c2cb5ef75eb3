// Node's part of calls.py: `calls.mjs SDK ADDRESSES CALLS` answers each line of its input with a sample.
import { createInterface } from "node:readline";

const [sdk, address, calls] = process.argv.slice(2);
const { App } = await import(sdk);
const send = (app) => app.external("noop").send({});

async function connect() {
  const app = new App({ address });
  await send(app);
  await app.close();
}

async function timesS(call) {
  const times = [];
  while (times.length < Number(calls)) {
    const startedMs = performance.now();
    await call();
    times.push((performance.now() - startedMs) / 1000);
  }
  return times;
}

const shared = new App({ address });
for await (const _ of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify([await timesS(() => send(shared)), await timesS(connect)]));
}
await shared.close();
