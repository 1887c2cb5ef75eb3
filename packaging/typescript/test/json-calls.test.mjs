// Calls that a REST client sent as JSON. These tests need no broker.
import assert from "node:assert/strict";
import { test } from "node:test";

import { unpackCall } from "../dist/values/calls.js";

const LARGE = 12345678901234567890n;
const inputOf = (json) => unpackCall(Buffer.from(json)).input;

for (const [name, text] of Object.entries({
  "four million escapes": "\n".repeat(4_000_000),
  "eight million digits": "7".repeat(8_000_000),
  "a backslash at its end": `${LARGE}\\`,
  "quoted digits": `"${LARGE}" \\"${LARGE}`,
})) {
  test(`a string with ${name} is read beside a large integer`, () => {
    const input = inputOf(`{"text": ${JSON.stringify(text)}, "id": ${LARGE}}`);
    assert.ok(input.text === text);
    assert.equal(input.id, LARGE);
  });
}

test("a large integer does not make invalid JSON acceptable", () => {
  for (const json of [`{"id": 0${LARGE}}`, `{"id": "${LARGE}}`, `{"id": ${LARGE}-}`])
    assert.throws(() => inputOf(json), { name: "BadRequest" });
});
