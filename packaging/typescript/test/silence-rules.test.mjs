// The cases that Python is held to as well. tests/unit/client/test_silence.py describes their format.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { LeaderInquiry } from "../dist/transport/leader-inquiry.js";
import { Route } from "../dist/transport/routes.js";
import { parseAddress } from "../dist/transport/settings.js";
import { Silence, timeoutsFor } from "../dist/transport/silence.js";

const CASES = new URL("../../../tests/conformance/vectors/silence.json", import.meta.url);
const ACTIONS = ["ping", "ask", "probe", "leave"];

/** Does on a virtual clock what a connection does. */
class Program {
  blockedUntilMs = 0;
  unanswered = { uploadBytes: 0, isRepeatable: true };

  constructor({ timeouts: given, listed = [], node = listed[0] ?? "a:1", welcome }) {
    const timeouts = {
      pingMs: given.ping_ms,
      answerMs: given.answer_ms,
      idleMs: given.idle_ms ?? Infinity,
      countsWhileIdle: given.counts_while_idle ?? false,
    };
    const [route, ...routes] = [node, ...listed].map((each) => new Route(parseAddress(each)));
    const inquiry = LeaderInquiry.of({ route, listed: routes }, welcome ?? { term: 5, address: "n1:1" });
    this.silence = new Silence(timeouts, 0, inquiry);
  }

  /** Return the time and the kind of the first action up to then, if there is one. */
  nextAction(untilMs) {
    for (let nowMs; (nowMs = Math.max(this.silence.dueMs, this.blockedUntilMs)) <= untilMs;) {
      const action = this.silence.check(nowMs, this.unanswered);
      this.question = this.silence.question ?? this.question;
      if (action !== "wait") return [nowMs, action];
    }
    return undefined;
  }

  play(atMs, kind, detail, reachMs) {
    assert.deepEqual(this.nextAction(atMs), ACTIONS.includes(kind) ? [atMs, kind] : undefined);
    const { question, silence, unanswered } = this;
    if (kind === "ask") {
      const asked = [question.route.address.text, question.reachMs, question.connectMs];
      assert.deepEqual(asked, [detail, reachMs, 2 * reachMs]);
    } else if (kind === "failure") {
      if (detail === "silent") question.failure = "silent";
      if (detail === "frozen") question.reached = "127.0.0.1";
      silence.answered(question, undefined, atMs);
    } else if (kind === "send") {
      unanswered.uploadBytes = detail?.bytes ?? 0;
      unanswered.isRepeatable &&= !detail?.unsafe;
      silence.expect(atMs);
    } else if (kind === "leave") assert.equal(silence.inquiry?.successor ?? "", detail ?? "");
    else if (kind === "answer") silence.answered(question, detail, atMs);
    else if (kind === "expire") unanswered.isRepeatable = true;
    else if (kind === "data") silence.heard(atMs, detail);
    else if (kind === "block") this.blockedUntilMs = detail;
    else assert.ok(["ping", "probe", "end"].includes(kind));
  }
}

for (const each of JSON.parse(readFileSync(CASES)).filter(({ only }) => only !== "python")) {
  test(each.name, () => {
    const program = new Program(each);
    for (const step of each.steps) program.play(...step);
  });
}

test("a hung node is left before a new leader would give a worker's tasks away", () => {
  const { pingMs, answerMs, countsWhileIdle } = timeoutsFor(3, false);
  // The default of `broker.session_grace_seconds`, less a second to reconnect.
  assert.ok(countsWhileIdle && pingMs + answerMs <= 4_000);
});
