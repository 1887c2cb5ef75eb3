/**
 * A promise that notes whether any code waits for it.
 *
 * The language has `await`, `then` and `Promise.all` read a promise's `constructor`. Since they get `Promise`, they
 * take as many microtasks as with a plain promise. Overriding `then` would add some, and so reorder branches.
 */

import type { Deferred } from "../../waiting.js";

interface Watcher {
  isAwaited: boolean;
}

export class WatchedPromise extends Promise<unknown> {
  #watcher: Watcher | undefined;

  static {
    const base = Promise;
    void Object.defineProperty(this.prototype, "constructor", {
      get(this: object) {
        if (#watcher in this && this.#watcher) this.#watcher.isAwaited = true;
        return base;
      },
    });
  }

  static deferred(): Deferred<unknown> & { promise: WatchedPromise } {
    const result = {} as Deferred<unknown>;
    const promise = new WatchedPromise((resolve, reject) => Object.assign(result, { resolve, reject }));
    return Object.assign(result, { promise });
  }

  /** Only later uses count. */
  reportTo(watcher: Watcher): void {
    this.#watcher = watcher;
  }
}
