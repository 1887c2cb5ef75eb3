/**
 * A promise that notes whether any code waits for it, and whether it has lost a `Promise.race`.
 *
 * The language has `await`, `then` and `Promise.all` read a promise's `constructor`. Since they get `Promise`, they
 * take as many microtasks as with a plain promise.
 * `Promise.race` gives the `then` of all its promises one callback, which the other combinators do not.
 */

interface Watcher {
  isAwaited: boolean;
  /** Another operation has won a race against it, and no code has awaited it since. */
  hasLost: boolean;
  /** The callbacks of its `then`. */
  callbacks: object[] | undefined;
}

const watchers = new WeakMap<object, Watcher>();
const racers = new WeakMap<object, Set<Watcher>>();

/** Call when an operation's promise settles. */
export function markLosers(winner: Watcher): void {
  for (const callback of winner.callbacks ?? []) {
    for (const each of racers.get(callback) ?? []) if (each !== winner) each.hasLost = true;
    racers.delete(callback);
  }
}

export class WatchedPromise extends Promise<unknown> {
  static {
    const base = Promise;
    void Object.defineProperty(this.prototype, "constructor", {
      get(this: object) {
        const watcher = watchers.get(this);
        if (watcher) {
          watcher.isAwaited = true;
          watcher.hasLost = false;
        }
        return base;
      },
    });
  }

  /** The inherited method makes a promise of this class. */
  declare static withResolvers: <T>() => PromiseWithResolvers<T> & { promise: WatchedPromise };

  override then<A = unknown, B = never>(
    onFulfilled?: ((value: unknown) => A | PromiseLike<A>) | null,
    onRejected?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    const watcher = watchers.get(this);
    const derived = super.then(onFulfilled, onRejected);
    if (!watcher || !onFulfilled) return derived;
    if (onRejected) {
      (watcher.callbacks ??= []).push(onFulfilled);
      racers.getOrInsertComputed(onFulfilled, () => new Set()).add(watcher);
      return derived;
    }
    watchers.set(Object.setPrototypeOf(derived, WatchedPromise.prototype) as object, watcher);
    return derived;
  }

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
