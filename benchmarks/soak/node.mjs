// The soak's Node program, which runs tasks for Python and sends it others:  node node.mjs SDK
import { createHash, randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const { App } = await import(process.argv[2]);
const PAUSE_MS = 200;
const RESULT_TIMEOUT = "110s";

const app = new App();
const digest = (text) => createHash("sha256").update(text).digest("hex");
const log = (line) => console.log(JSON.stringify(line));
const pythonDigest = app.external("python.digest");
app.task("node.digest", { queue: "node" }, async ({ text }, ctx) => {
  const result = await ctx.step("digest", () => digest(text));
  await ctx.sleep("pause", "1s");
  return result;
});

async function sendAndVerify() {
  const text = randomUUID();
  try {
    const handle = await pythonDigest.send({ text });
    const isRight = (await handle.result({ timeout: RESULT_TIMEOUT })) === digest(text);
    log(isRight ? { event: "verified", kind: "from Node", count: 1 } : { event: "failure", text: `wrong result for ${handle.id}` });
  } catch (error) {
    log({ event: "failure", text: String(error) });
  }
}

void app.work({ queues: ["node"] }).then(() => process.exit());
log({ event: "ready" });
for (;;) {
  await sleep(PAUSE_MS);
  void sendAndVerify();
}
