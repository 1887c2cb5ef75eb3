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

  /** Code silences a promise this way when it does not wait for it, so only a use of the result counts. */
  override catch(onRejected?: ((error: unknown) => unknown) | null): Promise<unknown> {
    const watcher = this.#watcher;
    if (!watcher || watcher.isAwaited) return super.catch(onRejected);
    const { promise, resolve, reject } = WatchedPromise.deferred();
    void super.then(resolve, (error: unknown) => {
      try {
        if (typeof onRejected === "function") resolve(onRejected(error));
        else reject(error);
      } catch (thrown) {
        reject(thrown);
      }
    });
    watcher.isAwaited = false;
    promise.reportTo(watcher);
    return promise;
  }

  /** Only later uses count. */
  reportTo(watcher: Watcher): void {
    this.#watcher = watcher;
  }
}
