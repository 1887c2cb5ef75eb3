// The vectors that Python is held to as well. These tests need no broker.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { durationMs, startTimer } from "../dist/durations.js";
import { Keys } from "../dist/sending/keys.js";
import { FrameReader } from "../dist/transport/frames.js";
import { unpackCall } from "../dist/values/calls.js";
import { pack } from "../dist/values/pack.js";
import { restoredException, unpack } from "../dist/values/unpack.js";
import { describe } from "../dist/error-text.js";
import { deriveId, deriveKey } from "../dist/working/idempotency.js";
import { maskUrls } from "../dist/masked-urls.js";
import { packException } from "../dist/working/saved-exception.js";

const BAD_REQUEST = { name: "BadRequest" };

function vectors(name) {
  return JSON.parse(
    readFileSync(new URL(`../../../tests/conformance/vectors/${name}.json`, import.meta.url)),
  );
}

for (const { namespace, occurrence, step, key, ...task } of vectors("idempotency")) {
  test(`the idempotency key ${key}`, () =>
    assert.equal(deriveKey(namespace, task, step ? { occurrence, name: step } : undefined), key));
}

for (const { key, number, id } of vectors("sent_ids")) {
  test(`the sent id ${id}`, () =>
    assert.equal(deriveId(key, number).toString("hex"), id.replaceAll("-", "")));
}

for (const { typescript, msgpack, isOneWay } of vectors("values")) {
  test(`the value ${typescript}`, () => {
    const [value, packed] = [eval(typescript), Buffer.from(msgpack, "hex")];
    assert.deepEqual(unpack(packed, "it"), value);
    assert.deepEqual(unpack(pack(value, "it", Infinity), "it"), value);
    // Python writes microseconds and an offset.
    if (!isOneWay && !(value instanceof Date))
      assert.equal(Buffer.from(pack(value, "it", Infinity)).toString("hex"), msgpack);
    assert.throws(() => unpack(packed.subarray(0, -1), "it"), BAD_REQUEST);
  });
}

for (const { text, masked = text } of vectors("masked_urls")) {
  test(`the URLs in ${text}`, () => {
    assert.equal(maskUrls(text), masked);
    assert.ok(describe(new Error("failed", { cause: new Error(text) })).includes(masked));
  });
}

test("a property of a failed task's error is whole, or reading it gives the cause", () => {
  const url = "https://ann:SECRET@pay.example/c?session=SECRET";
  const thrown = Object.assign(new Error(url), {
    url,
    rows: "x".repeat(20_000),
    token: "SECRET",
    status: 422,
  });
  const saved = Buffer.from(packException(thrown));
  // The broker gives other readers the map without its first entry.
  assert.equal(saved.subarray(0, 9).toString("latin1"), "\x84\xa7secrets");
  const shown = Buffer.concat([Buffer.from([0x83]), saved.subarray(saved.indexOf("\xa7classes", "latin1"))]);

  assert.equal(restoredException(saved).url, url);
  assert.ok(!shown.includes("SECRET"));
  assert.throws(() => restoredException(shown).url, /only a calling task/);
  for (const error of [saved, shown].map(restoredException)) {
    assert.equal(error.status, 422);
    assert.throws(() => error.rows, /too large/);
    assert.throws(() => error.token, /credential/);
  }
});

for (const unit of ["a", "/", "?", "=", "=)", ":", "1", "://", "://a:", "://a:b/", "/?a=", "@", " "]) {
  test(`a megabyte of "${unit}" is masked in linear time`, () => {
    for (const start of ["", "x://", "x://u:", "/?a="]) {
      const line = `${start}${unit.repeat(1_000_000 / unit.length)} x://u:SECRET@h/?k=SECRET`;
      assert.ok(maskUrls(line).endsWith("://***@h/?k=***"));
    }
  });
}

for (const { duration, ms } of vectors("durations")) {
  test(`the duration ${duration}`, () => {
    if (ms === null) assert.throws(() => durationMs(duration, "delay"), BAD_REQUEST);
    else assert.equal(durationMs(duration, "delay"), ms);
  });
}

for (const [number, { template, input, key }] of vectors("keys").entries()) {
  test(`key ${number}`, () => {
    if (key === null) assert.throws(() => new Keys("t", input, {}).key(template), BAD_REQUEST);
    else assert.equal(new Keys("t", input, {}).key(template), key);
  });
}

test("large containers survive a round trip", () => {
  const value = [
    Array(70_000).fill(1),
    Object.fromEntries(Array.from({ length: 300 }, (_, n) => [`k${n}`, n])),
  ];
  assert.deepEqual(unpack(pack(value, "it", Infinity), "it"), value);
});

test("a JSON call keeps its large integers, and numbers in strings stay strings", () => {
  const json =
    '{"big": -12345678901234567890, "safe": 1000000000000000, "text": "\\" 12345678901234567890", "real": 0.12345678901234567}';
  const expected = {
    big: -12345678901234567890n,
    safe: 1e15,
    text: '" 12345678901234567890',
    real: 0.12345678901234566,
  };
  assert.deepEqual(unpackCall(Buffer.from(json)).input, expected);
});

test("frames are the same however the data is split", () => {
  const data = Buffer.from("00000002059000000003069101", "hex");
  for (let size = 1; size <= data.length; size++) {
    const [reader, frames] = [new FrameReader(100), []];
    for (let at = 0; at < data.length; at += size) frames.push(...reader.read(data.subarray(at, at + size)));
    assert.deepEqual(
      frames.map(([type, body]) => `${type} ${body.toString("hex")}`),
      ["5 90", "6 9101"],
    );
  }
});

test("a timer for a missed deadline fires, and gives Node no negative delay", async (t) => {
  const { mock } = t.mock.method(globalThis, "setTimeout");
  await new Promise((resolve) => startTimer(resolve, -5));
  assert.equal(mock.calls[0].arguments[1], 0);
});
