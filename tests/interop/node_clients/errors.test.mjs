// A handled failure of a real client goes through a replay. Every server is on loopback, and every credential is fake.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer as createHttpServer } from "node:http";
import { createServer } from "node:net";
import { after, test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { NoSuchKey, S3, S3ServiceException } from "@aws-sdk/client-s3";
import axios, { AxiosError } from "axios";
import pg from "pg";
import Stripe from "stripe";
import { App } from "tq-sdk";

const { SECRET } = process.env;
const HOST = "127.0.0.1";

async function listen(server) {
  await once(server.listen(0, HOST).unref(), "listening");
  return server.address().port;
}

const httpPort = await listen(
  createHttpServer((request, response) => {
    const reply = (status, type, body) =>
      response
        .writeHead(status, { "Content-Type": type, "Set-Cookie": `id=${SECRET}`, "Retry-After": "3", Connection: "close" })
        .end(body);
    const s3Error = (status, code, more = "") =>
      reply(status, "application/xml", `<Error><Code>${code}</Code><Message>refused</Message>${more}</Error>`);
    request.resume();
    if (request.url.startsWith("/slow")) return;
    if (request.url.startsWith("/broken")) return request.socket.destroy();
    if (request.url.startsWith("/bucket/missing")) return s3Error(404, "NoSuchKey");
    if (request.url.startsWith("/bucket/expired")) return s3Error(400, "ExpiredToken", `<Token-0>${SECRET}</Token-0>`);
    if (request.url.startsWith("/bucket/signed")) {
      const quoted = `<AWSAccessKeyId>${SECRET}</AWSAccessKeyId><CanonicalRequest>${SECRET}</CanonicalRequest>`;
      return s3Error(403, "SignatureDoesNotMatch", quoted);
    }
    if (request.url.startsWith("/v1/")) {
      const intent = { id: "pi_1", client_secret: SECRET };
      const error = { type: "card_error", code: "card_declined", decline_code: "no_funds", message: "Declined.", payment_intent: intent };
      return reply(402, "application/json", JSON.stringify({ error }));
    }
    reply(404, "application/json", JSON.stringify({ code: "no_record", access_token: SECRET }));
  }),
);

/** Speaks enough of PostgreSQL's protocol to accept a session, and to refuse each query as a duplicate. */
const postgresPort = await listen(
  createServer((socket) => {
    const message = (type, text) => {
      const bytes = Buffer.from(`${type}0000${text}`);
      bytes.writeInt32BE(bytes.length - 1, 1);
      return bytes;
    };
    const fields = ["SERROR", "C23505", "Mduplicate key", "norders_pkey"];
    socket.on("error", () => {});
    socket.on("data", ([type]) => {
      if (type === 0) socket.write(Buffer.concat([message("R", "\0\0\0\0"), message("Z", "I")]));
      else if (type === 0x51) socket.write(Buffer.concat([message("E", `${fields.join("\0")}\0\0`), message("Z", "I")]));
      else socket.end();
    });
  }),
);

const url = `http://${HOST}:${httpPort}`;
const headers = { Authorization: `Bearer ${SECRET}`, "X-Shop-Key": SECRET };
const viaAxios = (path) => axios.post(`${url}${path}?key=${SECRET}`, { card: SECRET }, { headers, proxy: false });
const stripe = new Stripe(`sk_test_${SECRET}`, { host: HOST, port: httpPort, protocol: "http", maxNetworkRetries: 0, telemetry: false });
const s3 = new S3({
  endpoint: url,
  region: "us-east-1",
  credentials: { accessKeyId: SECRET, secretAccessKey: SECRET, sessionToken: SECRET },
  defaultsMode: "standard",
  forcePathStyle: true,
  maxAttempts: 1,
});
const viaS3 = (Key) => s3.getObject({ Bucket: "bucket", Key });

async function viaPg() {
  const client = new pg.Client({ host: HOST, port: postgresPort, user: "shop", password: SECRET, database: "shop", ssl: false });
  await client.connect();
  await client.query("insert into orders values (1)").finally(() => client.end());
}

class ApiError extends Error {
  constructor(response) {
    super(`status ${response.status}`);
    Object.assign(this, { status: response.status, response, apiKey: SECRET });
  }
}

async function viaFetch(wrap) {
  throw wrap(await fetch(`${url}/records`, { headers }));
}

/** For each call: the tests that a replay passes, and those that it cannot, with what its error must name. */
const CALLS = {
  "axios, 404": {
    call: () => viaAxios("/records"),
    kept: [
      (e) => e.response?.status === 404,
      (e) => e.response.data.code === "no_record" && e.response.headers["retry-after"] === "3",
      (e) => axios.isAxiosError(e) && e.code === "ERR_BAD_REQUEST",
    ],
    lost: [
      [(e) => e instanceof AxiosError, /its class AxiosError/],
      [(e) => e.config?.method === "post", /config/],
    ],
  },
  "axios, a broken connection": { call: () => viaAxios("/broken"), kept: [(e) => !e.response && e.code === "ECONNRESET"] },
  "fetch, a broken connection": {
    call: () => fetch(`${url}/broken`, { headers }),
    kept: [(e) => e instanceof TypeError && e.cause.code === "UND_ERR_SOCKET"],
  },
  "fetch, a timeout": {
    call: () => fetch(`${url}/slow`, { headers, signal: AbortSignal.timeout(1) }),
    kept: [(e) => e.name === "TimeoutError"],
    lost: [[(e) => e instanceof DOMException, /its class DOMException/]],
  },
  "fetch, a thrown response": { call: () => viaFetch((response) => response), lost: [[(e) => e.status === 404, /its class _?Response/]] },
  "an own class": {
    call: () => viaFetch((response) => new ApiError(response)),
    kept: [(e) => e.status === 404],
    lost: [
      [(e) => e instanceof ApiError, /its class ApiError/],
      [(e) => e.response?.status === 404, /response/],
    ],
  },
  "an object around an error": {
    call: () => viaAxios("/records").catch((error) => Promise.reject({ step: "find", error, status: error.status })),
    kept: [(e) => e.step === "find" && e.status === 404 && e.error instanceof Error && e.error.response.status === 404],
    lost: [[(e) => e.error instanceof AxiosError, /the class AxiosError of error/]],
  },
  pg: {
    call: viaPg,
    kept: [(e) => e.code === "23505" && e.constraint === "orders_pkey"],
    lost: [[(e) => e instanceof pg.DatabaseError, /its class DatabaseError/]],
  },
  "S3, a missing key": {
    call: () => viaS3("missing"),
    // The classes of the AWS SDK recognize an error by its properties.
    kept: [(e) => e.name === "NoSuchKey" && e.$metadata.httpStatusCode === 404, (e) => e instanceof NoSuchKey],
    lost: [[(e) => e.$response?.statusCode === 404, /\$response/]],
  },
  "S3, an expired token": { call: () => viaS3("expired"), kept: [(e) => e.name === "ExpiredToken"] },
  "S3, a wrong signature": { call: () => viaS3("signed"), kept: [(e) => e.$fault === "client"], lost: [[(e) => e instanceof S3ServiceException, /its class S3ServiceException/]] },
  Stripe: {
    call: () => stripe.paymentIntents.create({ amount: 100, currency: "usd" }),
    kept: [(e) => e.type === "StripeCardError" && e.decline_code === "no_funds" && e.payment_intent.id === "pi_1"],
    lost: [[(e) => e instanceof Stripe.errors.StripeCardError, /its class StripeCardError/]],
  },
};

const OTHERWISE = {
  rethrows: (error) => Promise.reject(error),
  returns: () => "gave up",
  "takes another step": (_, step) => step("cancel"),
};

const app = new App({ replay: "lenient", logger: { info() {}, warn() {}, error() {} } });
const programs = [];
const order = app.task("order", { maxRetries: 2, retry: { strategy: "fixed", base: "1ms" } }, async ({ number }, ctx) => {
  const { call, isExpected, otherwise, effects } = programs[number];
  const step = (name) => ctx.step(name, () => void effects.push(name));
  try {
    await ctx.step("charge", () => (effects.push("charge") > 1 ? "charged" : call()));
  } catch (error) {
    if (!isExpected(error)) return otherwise(error, step);
    await step("invoice");
    return ctx.waitForSignal("go").then(() => "invoiced");
  }
});
app.work({ signals: false });
after(() => app.drain());

async function replay(call, isExpected, otherwise) {
  const effects = [];
  const handle = await order.send({ number: programs.push({ call, isExpected, otherwise, effects }) - 1 });
  while (["pending", "in_progress", "failed"].includes(await handle.status())) await setTimeout(2);
  await handle.signal("go");
  const outcome = await handle.result().catch((failure) => failure.error);
  assert.deepEqual(effects, ["charge", "invoice"]);
  return outcome;
}

for (const [what, { call, kept = [], lost = [] }] of Object.entries(CALLS)) {
  for (const isExpected of kept) {
    test(`${what}: a replay passes ${isExpected}`, async () => {
      assert.equal(await replay(call, isExpected, OTHERWISE.returns), "invoiced");
    });
  }
  for (const [isExpected, loss] of lost) {
    for (const [how, otherwise] of Object.entries(OTHERWISE)) {
      test(`${what}: a replay that fails ${isExpected} and ${how} names the loss`, async () => {
        assert.match(await replay(call, isExpected, otherwise), RegExp(`step 'charge' lacks .*${loss.source}`));
      });
    }
  }
}
