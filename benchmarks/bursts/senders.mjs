// Node's form of senders.py: `senders.mjs SDK ADDRESSES CLIENTS SENDS BYTES`.
import { randomBytes } from "node:crypto";

const [sdk, address, ...numbers] = process.argv.slice(2);
const [clients, sends, size] = numbers.map(Number);
const { App } = await import(sdk);

const apps = Array.from({ length: clients }, () => new App({ address }));
const work = apps.flatMap((app) => Array.from({ length: sends }, () => [app, randomBytes(size)]));
for (const app of apps) await app.external("small").send({});
const beganMs = performance.now();
const results = await Promise.allSettled(work.map(([app, data]) => app.external("large").send({ data })));
const failed = results.filter((each) => each.status === "rejected").length;
console.log(JSON.stringify([failed, (performance.now() - beganMs) / 1000]));
await Promise.all(apps.map((app) => app.close()));
