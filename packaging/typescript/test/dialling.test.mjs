// The rules of tq/dialling/DESIGN.md: first the cases that Python is held to as well, and then real sockets.
import assert from "node:assert/strict";
import dns from "node:dns";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import * as tq from "tq-sdk";

import { AuthenticationFailed, BrokerUnavailable, NotLeader } from "../dist/errors.js";
import { Backoff } from "../dist/transport/client.js";
import { NodeSelector } from "../dist/transport/selector.js";
import { parseAddress } from "../dist/transport/settings.js";

const CASES = new URL("../../../tests/conformance/vectors/dialling.json", import.meta.url);
const ERRORS = { follower: NotLeader, untrusted: AuthenticationFailed, "wrong key": AuthenticationFailed };
const [HOST, PORT] = process.env.TQ_BROKER_ADDR.split(":");

for (const { name, addresses, hosts, steps } of JSON.parse(readFileSync(CASES))) {
  test(name, () => {
    let nowMs = 0;
    const selector = new NodeSelector(addresses.map(parseAddress), () => nowMs);
    for (const { outcome, leader = "", ...step } of steps) {
      nowMs += step.after_ms ?? 0;
      const dial = selector.nextDial();
      const { text, host } = dial.route.address;
      assert.deepEqual([text, dial.reachMs], [step.dial, step.reach_ms ?? Infinity]);
      dial.endpoints = dial.route.inOrder((hosts ?? [host]).map((address) => ({ address, family: 4 })));
      assert.equal(dial.endpoints[0].address, step.host ?? host);
      if (!["silent", "refused"].includes(outcome)) dial.reached = dial.endpoints[0].address;
      if (["silent", "untrusted"].includes(outcome)) dial.failure = outcome;
      if (["leader", "follower", "lost", "replaced"].includes(outcome)) selector.answered(dial);
      if (outcome === "replaced") dial.successor = leader;
      if (outcome === "leader") continue;
      const error = new (ERRORS[outcome] ?? BrokerUnavailable)(outcome);
      if (outcome === "follower") error.leader = leader;
      assert.equal(selector.leave(dial, error).outcome === "rejected", step.is_final ?? false);
    }
  });
}

test("the first redirect is followed at once, even after a lost connection and an election", () => {
  const backoff = new Backoff();
  const electing = Object.assign(new NotLeader("no leader"), { retryAfterMs: 20 });
  assert.equal(backoff.nextMs(new BrokerUnavailable("lost")), 0);
  for (let tries = 0; tries < 10; tries++) assert.ok(backoff.nextMs(electing) <= 22);
  assert.equal(backoff.nextMs(new NotLeader("the leader is n2")), 0);
  assert.ok(backoff.nextMs(new NotLeader("the leader is n1")) >= 25);
  assert.ok(backoff.nextMs(new BrokerUnavailable("lost")) <= 50);
});

/** Resolve each of these names to the broker after its delay. The lookup of any other never ends. */
function resolve(t, delaysMs) {
  return t.mock.method(dns, "lookup", (name, _, callback) => {
    if (name in delaysMs) setTimeout(callback, delaysMs[name], null, [{ address: HOST, family: 4 }]);
  }).mock;
}

function send(t, options) {
  const app = new tq.App(options);
  t.after(() => app.close());
  return app.external("unserved", { queue: "unserved" }).send();
}

test("a lookup that hangs gives way, and a slow one keeps its turn", async (t) => {
  const lookups = resolve(t, { "slow.test": 700 });
  const address = ["hung", "slow", "unused"].map((name) => `${name}.test:${PORT}`);
  await send(t, { address, sendTimeout: 20 });
  assert.deepEqual(
    lookups.calls.map((call) => call.arguments[0]),
    ["hung.test", "slow.test"],
  );
});

test("a lookup does not count against the time to connect", async (t) => {
  const lookups = resolve(t, { "slow.test": 5_100 });
  await send(t, { address: `slow.test:${PORT}` });
  assert.equal(lookups.callCount(), 1);
});

test("the error says what went wrong at each address", async (t) => {
  resolve(t, {});
  const error = await send(t, { address: [`127.0.9.1:${PORT}`, "hung.test"], sendTimeout: 8 }).catch(
    (e) => e,
  );
  assert.ok(error instanceof tq.BrokerUnavailable);
  assert.match(error.message, /cannot reach 127\.0\.9\.1:\d+: connect ECONNREFUSED/);
  assert.match(error.message, /the DNS lookup of hung\.test did not finish/);
});
