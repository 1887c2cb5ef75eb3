/**
 * Records a namespace's object stores in the broker, to tell a wrong store from a lost object.
 * The rules and the record are those of `tq.app.values.store_registry`.
 */

import { messageOf, OffloadFailed, TqError } from "../errors.js";
import type { Rows } from "../generated/messages.js";
import type { ReplyTo, RequestName } from "../transport/connection.js";
import type { Settings } from "../transport/settings.js";
import { nameOf, StoreFault, tryOnce } from "./faults.js";
import { idOf, MARKER, type ObjectStore } from "./stores.js";

/** In the key-value store. Each field is a store's id, and its value is the store's name. */
const KEY = "tq.offload.stores";
const CALL_MS = 2_000;
const RECORD_AGAIN_MS = 60_000;
const UNNAMED = "a store without a name";

/** The App's link to the broker, which keeps the record. */
export interface Broker {
  readonly settings: Settings;
  call<Name extends RequestName>(
    name: Name,
    request: Rows[Name],
    signal?: AbortSignal,
    timeoutMs?: number,
  ): Promise<ReplyTo<Name>>;
}

export class Registry {
  #recorded = "";
  #recordAtMs = 0;

  /** `stores` begins with the one that is written to. */
  constructor(
    readonly broker: Broker,
    readonly stores: readonly [ObjectStore, ...ObjectStore[]],
  ) {}

  /** Return the ids of the store. Throws StoreFault if it may be a volume that is not mounted. */
  async prepare(isWorker: boolean): Promise<string[]> {
    const [store] = this.stores;
    const ids = await idsOf(store);
    if (ids.length) return ids;
    const others =
      (await this.#others().catch((error: unknown) => {
        if (error instanceof StoreFault) throw error;
        if (isWorker && (error as TqError).outcome !== "rejected")
          throw new StoreFault(`${nameOf(store)} cannot be checked`, messageOf(error));
        return undefined;
      })) ?? new Map<string, string>();
    const [replaced] = [...others].find(([, name]) => name === store.name) ?? [];
    // A sender may start a second store. A worker's missing directory is more likely a fault.
    await tryOnce(store, 0, async () => store.mark?.(isWorker ? !others.size : !replaced, !replaced));
    const marked = await idsOf(store);
    if (marked.length) return marked;
    const remedy = `if it is meant to be new, create the directory ${store.name ?? ""}${replaced ? `/${MARKER}/${replaced}` : ""}`;
    throw new StoreFault(this.#difference(others), remedy.replace("file://", ""), true);
  }

  /** Call after a write, and before the request that refers to the object. A write does not depend on it. */
  async record(ids: string[]): Promise<void> {
    const recorded = [...ids, ...this.broker.settings.addresses.map(({ text }) => text)].join();
    if (this.#recorded === recorded || performance.now() < this.#recordAtMs) return;
    const value = Buffer.from(this.stores[0].name ?? UNNAMED);
    try {
      for (const field of ids)
        await this.broker.call("KvPut", { key: KEY, field, value, seal: true }, undefined, CALL_MS);
      this.#recorded = recorded;
    } catch {
      this.#recordAtMs = performance.now() + RECORD_AGAIN_MS;
    }
  }

  /** Return the failure for an object that none of the App's stores has. */
  async judge(text: string): Promise<OffloadFailed> {
    const unknown = `${nameOf(this.stores[0])} lacks an object, and may be the wrong one`;
    try {
      const others = await this.#others();
      if (others?.size)
        return new StoreFault(
          this.#difference(others),
          `${text}; if the other store is no longer used, run \`tq-admin kv delete ${KEY}\``,
        );
      if (!others || this.stores.some((store) => !store.name)) return new StoreFault(unknown, text);
      return new OffloadFailed(`${text}; keep objects unchanged, and for longer than their tasks`);
    } catch (error) {
      return new StoreFault(unknown, `${text}; ${messageOf(error)}`);
    }
  }

  /** Return the names of the stores on record that this App lacks, by id, or nothing if there is no record. */
  async #others(): Promise<Map<string, string> | undefined> {
    const { items } = await this.broker.call("KvGet", { keys: [KEY] }, undefined, CALL_MS);
    const own = (await Promise.all(this.stores.map(idsOf))).flat();
    const others = items.filter(({ field }) => !own.includes(field));
    return items.length
      ? new Map(others.map(({ field, value }) => [field, Buffer.from(value).toString()]))
      : undefined;
  }

  #difference(others: Map<string, string>): string {
    const [[store], names] = [this.stores, [...others.values()].sort()];
    if (store.mark && names.includes(store.name ?? ""))
      return `${nameOf(store)} is not the directory that others have there; mount its volume`;
    return `${nameOf(store)} may be the wrong one, since other processes use ${names[0] ?? ""}${names[0] === store.name ? " at another address" : ""}`;
  }
}

function idsOf(store: ObjectStore): Promise<string[]> {
  return tryOnce(store, 0, async () => (await store.ids?.()) ?? [idOf(store.name ?? UNNAMED)]);
}
