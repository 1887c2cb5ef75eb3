// The cases that Python is held to as well. tests/unit/client/test_silence.py describes their format.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { Silence, timeoutsFor } from "../dist/transport/silence.js";

const CASES = new URL("../../../tests/conformance/vectors/silence.json", import.meta.url);
const ACTIONS = ["ping", "probe", "leave"];

/** Does on a virtual clock what a connection does. */
class Program {
  blockedUntilMs = 0;
  unanswered = { uploadBytes: 0 };

  constructor({ timeouts: given }) {
    const timeouts = {
      pingMs: given.ping_ms,
      answerMs: given.answer_ms,
      idleMs: given.idle_ms ?? Infinity,
      countsWhileIdle: given.counts_while_idle ?? false,
    };
    this.silence = new Silence(timeouts, 0);
  }

  /** Return the time and the kind of the first action up to then, if there is one. */
  nextAction(untilMs) {
    for (let nowMs; (nowMs = Math.max(this.silence.dueMs, this.blockedUntilMs)) <= untilMs;) {
      const action = this.silence.check(nowMs, this.unanswered);
      if (action !== "wait") return [nowMs, action];
    }
    return undefined;
  }

  play(atMs, kind, detail) {
    assert.deepEqual(this.nextAction(atMs), ACTIONS.includes(kind) ? [atMs, kind] : undefined);
    if (kind === "send") {
      this.unanswered = { uploadBytes: detail?.bytes ?? 0 };
      this.silence.expect(atMs);
    } else if (kind === "data") this.silence.heard(atMs, detail);
    else if (kind === "block") this.blockedUntilMs = detail;
    else assert.ok([...ACTIONS, "end"].includes(kind));
  }
}

for (const each of JSON.parse(readFileSync(CASES)).filter(({ only }) => only !== "python")) {
  test(each.name, () => {
    const program = new Program(each);
    for (const step of each.steps) program.play(...step);
  });
}

test("a hung node is left before a new leader would give a worker's tasks away", () => {
  const { pingMs, answerMs, countsWhileIdle } = timeoutsFor(3);
  // The default of `broker.session_grace_seconds`, less a second to reconnect.
  assert.ok(countsWhileIdle && pingMs + answerMs <= 4_000);
});
