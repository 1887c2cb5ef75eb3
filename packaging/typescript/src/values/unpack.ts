/**
 * Deserializes the values of Python and TypeScript tasks.
 *
 * The library's decoder would change some: it turns a map's keys into strings, refuses the key `__proto__`,
 * and drops a byte-order mark from the start of a long string.
 */

import { BadRequest, DecryptionFailed, OffloadFailed, TaskFailed, TqError } from "../errors.js";
import { RecordClass, Scalar, Tag } from "../generated/constants.js";
import { NodeClass } from "./pack.js";

const SCALAR_CODES: readonly number[] = Object.values(Scalar);
const TAG_CODES: readonly number[] = Object.values(Tag);
const OFFSET = /(Z|[+-]\d\d:\d\d)$/;

/** `what` names the value in errors. Throws BadRequest, or its subclass for an encrypted or offloaded value. */
export function unpack(bytes: Uint8Array, what: string): unknown {
  const reader = new Reader(Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length), what);
  try {
    const value = reader.read();
    if (reader.isAtEnd) return value;
  } catch (error) {
    if (error instanceof TqError) throw error;
  }
  throw new BadRequest(`${what} is not msgpack`);
}

/** The form of `SettleItem.exception`, which Python's `values/failures.py` defines. */
interface SavedException {
  classes: string[];
  text: string;
  record?: SavedRecord;
  /** What only a calling task gets. */
  secrets?: SavedRecord;
}

export interface SavedRecord {
  attributes: Record<string, [form: string, contents: unknown]>;
  /** The cause for each property that is not saved. */
  lost?: Record<string, string> | null;
}

/** Python's `args` and unknown names are no properties, and the others belong to the new Error. */
const NOT_RESTORED = ["*", "args", "message", "name", "stack"];

/** The bytes from which an error was restored, for a task that passes it on. */
export const savedExceptions = new WeakMap<object, Uint8Array>();

/** Rebuild the error that has failed a task, unless there is none or it is encrypted. It is of the class `Error`. */
export function restoredException(
  bytes: Uint8Array | undefined,
): (Error & Record<string, unknown>) | undefined {
  const saved = bytes?.length ? (readable(bytes) as SavedException | undefined) : undefined;
  if (!bytes || !saved) return undefined;
  const error = new Error(saved.text);
  const name = saved.classes[0]?.split(/[:.]/).at(-1);
  const { attributes, lost } = { ...saved.record, ...saved.secrets };
  const causes = new Map(Object.entries(lost ?? {}));
  for (const [key, [form, contents]] of Object.entries({ ...saved.record?.attributes, ...attributes })) {
    if (key.startsWith("_") || key === "message") continue;
    const value = form === "value" ? readable(contents as Uint8Array) : undefined;
    if (value === undefined) causes.set(key, "cannot be read here");
    else Object.defineProperty(error, key, { value, enumerable: true, writable: true, configurable: true });
  }
  for (const [key, cause] of causes) {
    if (key.startsWith("_") || key === "cause" || NOT_RESTORED.includes(key)) continue;
    const get = (): never => {
      throw new BadRequest(`the saved exception has no "${key}": it ${cause}`);
    };
    Object.defineProperty(error, key, { get, configurable: true });
  }
  savedExceptions.set(error, bytes);
  return Object.assign(error, { name }) as Error & Record<string, unknown>;
}

function readable(bytes: Uint8Array): unknown {
  try {
    return unpack(bytes, "the error");
  } catch {
    return undefined; // the failure must still reach its caller
  }
}

/**
 * Return where each item starts and ends in the nested arrays of one value. An array that starts with `record` is one
 * item. Data that cannot be read has none.
 */
export function arrayItems(bytes: Uint8Array, record: Uint8Array): [start: number, end: number][] {
  try {
    return [...new Reader(Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length), "").items(record)];
  } catch {
    return [];
  }
}

/** Return an integer as a number if that is exact. */
export function narrow(value: bigint): number | bigint {
  return Number.isSafeInteger(Number(value)) ? Number(value) : value;
}

/** The first item of a pair that stands for a compound value. */
class Tagged {
  constructor(
    readonly code: number,
    readonly name: string,
  ) {}
}

class Reader {
  #offset = 0;

  constructor(
    readonly buffer: Buffer,
    readonly what: string,
  ) {}

  get isAtEnd(): boolean {
    return this.#offset === this.buffer.length;
  }

  read(): unknown {
    const { buffer } = this;
    const type = this.#unsigned(1);
    if (type < 0x80) return type;
    if (type < 0x90) return this.#map(type - 0x80);
    if (type < 0xa0) return this.#array(type - 0x90);
    if (type < 0xc0) return this.#text(type - 0xa0);
    if (type === 0xc0) return null;
    if (type === 0xc1) throw new RangeError("the type is reserved");
    if (type <= 0xc3) return type === 0xc3;
    if (type <= 0xc6)
      return Buffer.from(buffer.subarray(this.#take(this.#unsigned(1 << (type - 0xc4))), this.#offset));
    if (type <= 0xc9) return this.#extension(this.#unsigned(1 << (type - 0xc7)));
    if (type === 0xca) return buffer.readFloatBE(this.#take(4));
    if (type === 0xcb) return buffer.readDoubleBE(this.#take(8));
    if (type <= 0xce) return this.#unsigned(1 << (type - 0xcc));
    if (type === 0xcf) return narrow(buffer.readBigUInt64BE(this.#take(8)));
    if (type <= 0xd2) return buffer.readIntBE(this.#take(1 << (type - 0xd0)), 1 << (type - 0xd0));
    if (type === 0xd3) return narrow(buffer.readBigInt64BE(this.#take(8)));
    if (type <= 0xd8) return this.#extension(1 << (type - 0xd4));
    if (type <= 0xdb) return this.#text(this.#unsigned(1 << (type - 0xd9)));
    if (type <= 0xdd) return this.#array(this.#unsigned(2 << (type - 0xdc)));
    if (type <= 0xdf) return this.#map(this.#unsigned(2 << (type - 0xde)));
    return type - 0x100;
  }

  *items(record: Uint8Array): Generator<[number, number]> {
    for (let left = 1; left > 0; left--) {
      const start = this.#offset;
      const type = this.buffer.readUInt8(start);
      const isRecord = this.buffer.subarray(start, start + record.length).equals(record);
      if (!isRecord && (type >> 4 === 0x9 || type === 0xdc || type === 0xdd)) {
        this.#take(1);
        left += type < 0xdc ? type - 0x90 : this.#unsigned(2 << (type - 0xdc));
      } else {
        this.#take(isRecord ? record.length : 0);
        this.read();
        yield [start, this.#offset];
      }
    }
    if (!this.isAtEnd) throw new RangeError("more data follows");
  }

  /** Skip `size` bytes, and return where they start. */
  #take(size: number): number {
    if ((this.#offset += size) > this.buffer.length) throw new RangeError("the data ends early");
    return this.#offset - size;
  }

  #unsigned(size: number): number {
    return this.buffer.readUIntBE(this.#take(size), size);
  }

  #text(size: number): string {
    return this.buffer.toString("utf8", this.#take(size), this.#offset);
  }

  #array(count: number): unknown {
    const items: unknown[] = [];
    while (items.length < count) items.push(this.read());
    return items[0] instanceof Tagged ? this.#compound(items[0], items[1]) : items;
  }

  #map(count: number): unknown {
    const entries: [unknown, unknown][] = [];
    while (entries.length < count) entries.push([this.read(), this.read()]);
    return entries.every(([key]) => typeof key === "string") ? Object.fromEntries(entries) : new Map(entries);
  }

  #extension(size: number): unknown {
    const [code, text] = [this.#unsigned(1), this.#text(size)];
    if (TAG_CODES.includes(code)) return new Tagged(code, text);
    if (!SCALAR_CODES.includes(code))
      throw new BadRequest(`${this.what} has the unknown extension type ${code}`);
    if (code === Scalar.int) return narrow(BigInt(text));
    if (code === Scalar.timedelta) return Number(text) / 1e6;
    if (code !== Scalar.datetime && code !== Scalar.time) return text;
    const iso = text.replace(/\[.*/, ""); // a zone's name may follow the offset
    return code === Scalar.datetime && OFFSET.test(iso) ? new Date(iso) : iso;
  }

  #compound({ code, name }: Tagged, contents: unknown): unknown {
    if (code === Tag.SET || code === Tag.FROZENSET) return new Set(contents as unknown[]);
    if (name === RecordClass.ENCRYPTED) {
      throw new DecryptionFailed(`${this.what} is encrypted, and the TypeScript SDK cannot decrypt values`);
    }
    if (name === RecordClass.OFFLOADED)
      throw new OffloadFailed(
        `${this.what} has a reference to an offloaded value in a place where none can be`,
      );
    if (name === NodeClass.BIGINT) return BigInt(contents as string);
    if (name === NodeClass.MAP) return new Map(contents as [unknown, unknown][]);
    if (name === NodeClass.UINT8_ARRAY) return new Uint8Array(contents as Buffer);
    if (name === NodeClass.UNDEFINED) return undefined;
    if (typeof contents !== "object" || contents === null) return contents;
    const fields = contents as Record<string, string | undefined>;
    if (name === RecordClass.FAILURE) {
      const { task_id: taskId = "", status = "", cause, error = "", text } = fields;
      return new TaskFailed(text || `task ${taskId} is ${status}: ${error}`, {
        taskId,
        status,
        cause,
        exception: restoredException((contents as { exception?: Uint8Array }).exception),
        error,
      });
    }
    delete fields.__unset__; // the bookkeeping of a pydantic model
    delete fields.__private__;
    delete fields.__attributes__;
    return contents;
  }
}
