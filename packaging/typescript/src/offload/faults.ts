/** One bounded try of a store's method, and the failures that are the deployment's and not the task's. */

import { headline } from "../error-text.js";
import { OffloadFailed, TimeoutError } from "../errors.js";
import { within } from "../waiting.js";
import type { ObjectStore } from "./stores.js";

/** A try gets the first, plus the time for its bytes at the second. */
const [TRY_MS, BYTES_PER_MS] = [30_000, 1024];

/** A worker parks the task with `reason`. Any other OffloadFailed means that an object is lost. */
export class StoreFault extends OffloadFailed {
  /** `isRefusal`: trying again soon will not help. */
  constructor(
    readonly reason: string,
    details: string,
    readonly isRefusal = false,
  ) {
    super(`${reason}: ${details}`);
  }
}

export function nameOf(store: ObjectStore): string {
  return `the object store ${store.name ?? "of this App"}`;
}

/** Throws StoreFault. */
export async function tryOnce<T>(
  store: ObjectStore,
  bytes: number,
  work: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const [abort, ms] = [new AbortController(), TRY_MS + bytes / BYTES_PER_MS];
  const late = new TimeoutError(`nothing came in ${Math.round(ms / 1000)} s`);
  try {
    return await within(Promise.resolve(work(abort.signal)), ms, () => late);
  } catch (error) {
    abort.abort();
    if (error === late) throw new StoreFault(`${nameOf(store)} does not answer`, late.message);
    const { code, $metadata } = Object(error) as { code?: string; $metadata?: { httpStatusCode?: number } };
    const isRefusal = ["EACCES", "EPERM", "EROFS", 401, 403].includes(
      $metadata?.httpStatusCode ?? code ?? "",
    );
    throw new StoreFault(
      `${nameOf(store)} ${isRefusal ? "refuses access" : "is unavailable"}`,
      headline(error),
      isRefusal,
    );
  }
}
