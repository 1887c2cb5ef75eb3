// Compiled, and never run, by types.test.mjs.
import { S3 } from "@aws-sdk/client-s3";
import { pino } from "pino";
import { App, directoryStore, s3Store } from "tq-sdk";
import * as v from "valibot";
import { z } from "zod";

const app = new App({ logger: pino(), replay: "strict" });
app.use(async (call, ctx) => (ctx.draining ? null : call()));

const input = z.object({ id: z.number(), note: z.string().default("") });
const first = app.task("first", { input, replay: "lenient" }, ({ id, note }) => note.repeat(id));
const second = app.task("second", { input: v.object({ id: v.number() }) }, async ({ id }, ctx) =>
  (await ctx.patched("again")) ? ctx.continueAsNew({ id }) : id.toFixed(),
);
const third = app.external("third", { input });

export const result: Promise<string> = first.send({ id: 1 }).then((handle) => handle.result());
// @ts-expect-error: the schema wants a number
void second.send({ id: "1" });
// @ts-expect-error: so does that of an external task
void third.send({ id: "1" });
app.schedule("nightly", first.s({ id: 1 }), { cron: "0 3 * * *", tz: "Europe/Paris" });

const client = new S3({ region: "us-east-1" });
new App({ offload: { store: s3Store(client, { bucket: "b" }), readFrom: [directoryStore("values")] } });
