// Node's part of ways.py: `ways.mjs SDK ADDRESS SIZES` prints the milliseconds of each send, by size.
import { randomBytes } from "node:crypto";

const [sdk, address, sizes] = process.argv.slice(2);
const { App } = await import(sdk);

const app = new App({ address });
const task = app.external("large");
const taken = [];
for (const [size, count] of JSON.parse(sizes)) {
  taken.push([]);
  for (let sent = 0; sent < count; sent++) {
    const text = randomBytes(size).toString("base64url").slice(0, size);
    const beganMs = performance.now();
    await task.send({ text });
    taken.at(-1).push(performance.now() - beganMs);
  }
}
console.log(JSON.stringify(taken));
await app.close();
