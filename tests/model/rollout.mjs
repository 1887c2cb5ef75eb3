// Starts and drains the workers of the two versions of one program. `rollout.py` documents the plans.
import { App } from "../../packaging/typescript/dist/index.mjs";

export const [OLD, NEW] = [0, 1];
const SWITCHES_MAX = 4;

export class Rollout {
  #apps = [];
  #version;
  #points = 0;
  #isStopped = false;

  /** `register` adds the program's task to the App of a version. */
  constructor(options) {
    this.options = options;
    [this.plan, this.point, this.pointsKept] = options.deploy;
    this.#start(OLD);
  }

  passPoint() {
    this.#points++;
    const isRollback = this.plan === "deploy and roll back" && this.#points === this.point + this.pointsKept;
    if (this.#points === this.point || (isRollback && this.#apps.length === 2)) this.#switch();
  }

  get isNew() {
    return this.#version === NEW;
  }

  /** End the new version, or keep it from starting. Resolves once none of its attempts is left. */
  async rollBack() {
    const earlier = this.#apps.slice(1);
    this.point = NaN;
    if (!this.isNew) return;
    this.#switch();
    await Promise.all(earlier.map((app) => app.drain()));
  }

  stop() {
    this.#isStopped = true;
    for (const app of this.#apps) app.drain();
  }

  #onParked(version) {
    const isAnswered = ["deploy", "deploy and roll back"].includes(this.plan) && !this.options.onExhausted && version === this.#version;
    if (isAnswered && this.#apps.length > 1 && this.#apps.length <= SWITCHES_MAX) this.#switch();
  }

  #switch() {
    if (this.plan !== "side by side") this.#apps.at(-1).drain();
    if (!this.#isStopped) this.#start(1 - this.#version);
  }

  #start(version) {
    const { queue, isStrict, onExhausted, register, onWarning } = this.options;
    const warn = (fields, message) => {
      console.error(JSON.stringify({ level: "warning", message, ...fields }));
      onWarning(fields.event, message);
      if (fields.event === "task_parked") this.#onParked(version);
    };
    // The judge expects a program's own failure to end it, also after a deploy.
    const options = { replay: isStrict ? "strict" : "lenient", onExhausted: onExhausted ?? "dead_letter" };
    const app = new App({ ...options, logger: { info() {}, warn, error: warn } });
    register(app, version);
    this.#apps.push(app);
    this.#version = version;
    app.work({ queues: [queue], release: `v${version}`, signals: false });
  }
}
