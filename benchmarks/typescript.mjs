// One measurement of `python -m benchmarks.typescript`:  node typescript.mjs SDK|bullmq ADDRESS MEASURE COUNT
const [system, address, measure, total] = process.argv.slice(2);
const isTq = system !== "bullmq";
const { App, Queue, Worker } = await import(isTq ? `${system}/dist/index.mjs` : system);
const [INPUT, CONCURRENCY, IN_FLIGHT, BATCH] = [{ text: "x".repeat(200) }, 100, 256, 1_000];

/** `drain` resolves once the server has the results of `count` tasks. */
const systems = {
  tq() {
    const app = new App({ address });
    const [stop, task] = [new AbortController(), app.external("noop")];
    return {
      send: () => task.send(INPUT),
      sendMany: (count) => task.sendMany(Array(count).fill(INPUT)),
      drain(count) {
        app.task("noop", () => void (--count || stop.abort()));
        return app.work({ concurrency: CONCURRENCY, signal: stop.signal });
      },
    };
  },
  bullmq() {
    const { hostname: host, port } = new URL(address);
    const connection = { host, port: Number(port) };
    const queue = new Queue("noop", { connection });
    return {
      send: () => queue.add("noop", INPUT),
      sendMany: (count) => queue.addBulk(Array(count).fill({ name: "noop", data: INPUT })),
      drain(count) {
        const worker = new Worker("noop", async () => {}, { connection, concurrency: CONCURRENCY });
        return new Promise((resolve) => worker.on("completed", () => --count || resolve()));
      },
    };
  },
};

const { send, sendMany, drain } = systems[isTq ? "tq" : system]();

async function sendFrom(senders, count) {
  const sender = async () => {
    while (count-- > 0) await send();
  };
  await Promise.all(Array.from({ length: senders }, sender));
}

const measures = {
  single: (count) => sendFrom(1, count),
  concurrent: (count) => sendFrom(IN_FLIGHT, count),
  drain,
};

const count = Number(total);
if (measure === "drain") for (let sent = 0; sent < count; sent += BATCH) await sendMany(Math.min(BATCH, count - sent));
else await measures[measure](count / 5); // connects, and warms up the compiler
console.log(JSON.stringify({ event: "ready" }));
await new Promise((resolve) => process.stdin.once("data", resolve));
const [began, cpuBefore] = [performance.now(), process.cpuUsage()];
await measures[measure](count);
const { user, system: kernel } = process.cpuUsage(cpuBefore);
console.log(JSON.stringify({ seconds: (performance.now() - began) / 1000, cpu_us: user + kernel }));
process.exit();
