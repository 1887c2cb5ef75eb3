/** Runs `tq-broker` in a temporary directory. Neither outlives this process, even if it is killed. */

import { spawn } from "node:child_process";
import { createInterface } from "node:readline";

import { shareClasses } from "../classes.js";
import { BrokerUnavailable } from "../errors.js";
import { within } from "../waiting.js";

const START_MS = 60_000;
const STOP_MS = 10_000;
const LOG_LINES_MAX = 20;
const NOT_FOUND = 127;
const INSTALL =
  "tq-broker is not on PATH. Run `uv tool install --python 3.14 .` in a checkout of tq, " +
  "or activate an environment that has it; " +
  "tq is not on PyPI (see docs/installation.md)";
/** They may describe a real deployment, the application's Python or the test runner. */
const FOREIGN_VARIABLE = /^(TQ_|PYTHONPATH$|PYTHONHOME$|NODE_OPTIONS$)/;

/** The broker's parent. It cleans up when its standard input closes, which the death of the test does too. */
const SUPERVISOR = `
  const fs = require("node:fs");
  const directory = fs.mkdtempSync(require("node:os").tmpdir() + "/tq-test-");
  process.on("exit", () => fs.rmSync(directory, { recursive: true, force: true }));
  const flags = ["--host=127.0.0.1", "--port=0", "--rest-port=null", "--grpc-port=null", "--log-format=json"];
  const broker = require("node:child_process").spawn("tq-broker", [...flags, "--data-dir=" + directory], {
    stdio: ["ignore", 1, 2],
    detached: true,
  });
  broker.on("error", (error) => {
    console.error(error.message);
    process.exit(error.code === "ENOENT" ? ${NOT_FOUND} : 1);
  });
  broker.on("exit", () => process.exit(1));
  const stop = () => process.kill(-broker.pid, "SIGKILL");
  process.stdin.on("close", stop).resume();
  for (const name of ["SIGTERM", "SIGINT", "SIGHUP"]) process.on(name, stop);
`;

/** `tq-broker` is not installed, or did not become ready. */
export class BrokerNotStarted extends BrokerUnavailable {
  override name = "BrokerNotStarted";
}

shareClasses({ BrokerNotStarted });

/** @internal */
export class BrokerProcess {
  // In a session of its own, it survives a signal to the test's process group.
  readonly #supervisor = spawn(process.execPath, ["--eval", SUPERVISOR], {
    detached: true,
    env: Object.fromEntries(Object.entries(process.env).filter(([name]) => !FOREIGN_VARIABLE.test(name))),
  });
  readonly #closed = new Promise<number | null>((resolve) => this.#supervisor.on("close", resolve));

  /** Return the broker's address once it is ready. */
  async start(): Promise<string> {
    const ready = Promise.withResolvers<string>();
    let log: string[] = [];
    const failure = (problem: string): Error => new BrokerNotStarted([problem, ...log].join("\n"));
    for (const input of [this.#supervisor.stdout, this.#supervisor.stderr]) {
      createInterface({ input }).on("line", (line) => {
        log = [...log, line].slice(-LOG_LINES_MAX);
        const address = /"event": ?"ready".*"tcp": ?"([^"]+)"/.exec(line)?.[1];
        if (address) ready.resolve(address);
      });
    }
    this.#supervisor.on("error", (error) => ready.reject(failure(`cannot start Node: ${error.message}`)));
    void this.#closed.then((code) =>
      ready.reject(
        code === NOT_FOUND ? new BrokerNotStarted(INSTALL) : failure("tq-broker exited at its start"),
      ),
    );
    try {
      return await within(ready.promise, START_MS, () =>
        failure(`tq-broker was not ready in ${START_MS / 1000} s`),
      );
    } catch (error) {
      await this.stop();
      throw error;
    }
  }

  async stop(): Promise<void> {
    this.#supervisor.stdin.destroy();
    const late = (): Error => new BrokerUnavailable(`tq-broker did not stop in ${STOP_MS / 1000} s`);
    await within(this.#closed, STOP_MS, late);
  }
}
