/** @file Counts tasks in the broker's bounded steps. A count's `as_of` keeps an action to what was counted. */

/** @typedef {import('./schemas.js').CountedTasks} Step */

/** The sum of any number of counts, all as of the first. */
export class Tally {
  /** @param {(tally: Tally) => void} [onStep] */
  constructor(onStep) {
    this.onStep = onStep;
    this.total = 0;
    this.unreadable = 0;
    this.asOf = '';
    /** @type {Map<string, number>} */
    this.groups = new Map();
    /** @type {Map<string, import('./schemas.js').CountedRun>} */
    this.runs = new Map();
  }

  /** Add one count. @param {(bound: {as_of?: string}, cursor: string|null) => Promise<Step>} request */
  async add(request) {
    /** @type {string|null} */
    let cursor = null;
    do {
      /** @type {Step} */
      const step = await request(this.asOf === '' ? {} : { as_of: this.asOf }, cursor);
      this.total += step.total;
      this.unreadable += step.unreadable;
      this.asOf = step.as_of;
      for (const { value, count } of step.groups)
        this.groups.set(value, count + (this.groups.get(value) ?? 0));
      for (const run of step.runs ?? [])
        this.runs.set(run.run_id, {
          ...run,
          matched: run.matched + (this.runs.get(run.run_id)?.matched ?? 0),
        });
      cursor = step.next_cursor;
      this.onStep?.(this);
    } while (cursor !== null);
  }

  /** The counted tasks, and the others of their workflows. @param {'tasks'|'incomplete'} members */
  reach(members) {
    return [...this.runs.values()].reduce(
      (sum, run) => sum + Math.max(0, run[members] - run.matched),
      this.total,
    );
  }
}
