/**
 * A promise that notes whether any code waits for it.
 *
 * The language has `await`, `then` and `Promise.all` read a promise's `constructor`. Since they get `Promise`, they
 * take as many microtasks as with a plain promise. Overriding `then` would add some, and so reorder branches.
 */

interface Watcher {
  isAwaited: boolean;
}

const watchers = new WeakMap<object, Watcher>();

export class WatchedPromise extends Promise<unknown> {
  static {
    const base = Promise;
    void Object.defineProperty(this.prototype, "constructor", {
      get(this: object) {
        const watcher = watchers.get(this);
        if (watcher) watcher.isAwaited = true;
        return base;
      },
    });
  }

  /** The inherited method makes a promise of this class. */
  declare static withResolvers: <T>() => PromiseWithResolvers<T> & { promise: WatchedPromise };

  override catch(onRejected?: ((error: unknown) => unknown) | null): Promise<unknown> {
    return derive(this, () => super.catch(onRejected));
  }

  override finally(onSettled?: (() => void) | null): Promise<unknown> {
    return derive(this, () => super.finally(onSettled));
  }

  /** Only later uses count. */
  reportTo(watcher: Watcher): void {
    watchers.set(this, watcher);
  }
}

/** Code also calls `catch` and `finally` on a promise that it does not wait for, so only a use of the result counts. */
function derive(source: WatchedPromise, chain: () => Promise<unknown>): Promise<unknown> {
  const watcher = watchers.get(source);
  if (!watcher || watcher.isAwaited) return chain();
  const derived = Object.setPrototypeOf(chain(), WatchedPromise.prototype) as WatchedPromise;
  watcher.isAwaited = false;
  derived.reportTo(watcher);
  return derived;
}
