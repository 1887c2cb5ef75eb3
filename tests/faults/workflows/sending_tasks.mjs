// The Node form of sending_tasks.py.
import { appendFileSync } from "node:fs";

import * as tq from "../../../packaging/typescript/dist/index.mjs";
import { Client } from "../../../packaging/typescript/dist/transport/client.js";

const app = new tq.App({ replay: "lenient" }); // each run passes another time
const note = (...words) => appendFileSync(process.env.LEDGER, `${words.join(" ")}\n`);
const hold = () => process.env.HOLD && new Promise(() => note("held"));

const { call } = Client.prototype;
Client.prototype.call = async function (name, request, options) {
  if (name === "SaveStep" && request.step.name === "after") await hold();
  return call.call(this, name, request, options);
};

const mail = app.task("mail", ({ label }, ctx) => note(label, ctx.idempotencyKey));
const session = app.task("session", { unique: "{label}" }, async ({ label }, ctx) =>
  note(label, (await ctx.receive("next", ["say"])).id),
);
app.task("order", async ({ kind, moment }, ctx) => {
  const [label, at] = [`${kind}-${moment}`, Date.now()];
  const running = ["handle", "running"].includes(kind) && (await ctx.send("start", session.s({ label })));
  if (moment === "before") await hold();
  if (kind === "task") await ctx.send(moment, mail.s({ label, at }));
  else if (kind === "group") await ctx.send(moment, tq.group(mail.s({ label, at })));
  else await ctx.sendSignal(moment, kind === "handle" ? running : session.s({ label }), "say", at, { start: kind !== "handle" });
  await ctx.sleep("replay", "20ms");
});
await app.work({ concurrency: 20 });
