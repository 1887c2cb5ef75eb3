/** Serializes values as msgpack that a Python task can read. `tq.model.payloads` defines the extension types. */

import { types } from "node:util";

import { Encoder, ExtData } from "@msgpack/msgpack";

import { isPlainObject } from "../arguments.js";
import { BadRequest, PayloadTooLarge } from "../errors.js";
import { PAYLOAD_BYTES_MAX, Scalar, Tag } from "../generated/constants.js";
import { show } from "../text.js";

const DEPTH_MAX = 200;
const YEAR_MAX = 9_999;
const [ARRAY, MAP] = [
  [0x90, 0xdc],
  [0x80, 0xde],
] as const;
// The second would write numbers above 2^32 as floats.
const [encoder, bigIntEncoder] = [new Encoder(), new Encoder({ useBigInt64: true })];

/** Name the values of a step that would otherwise come back as another type. Python never reads them. */
export const NodeClass = {
  BIGINT: "node:BigInt",
  MAP: "node:Map",
  UINT8_ARRAY: "node:Uint8Array",
  UNDEFINED: "node:undefined",
};

/** `path` names the value in errors. Throws BadRequest or PayloadTooLarge. */
export function pack(value: unknown, path: string, bytesMax: number, prefix?: Uint8Array): Uint8Array {
  const writer = new Writer(path, bytesMax);
  if (prefix) writer.append(prefix);
  writer.write(value);
  return writer.bytes;
}

/** Like `pack`, for a step's result, which must have the type that its function declares. */
export function packExactly(value: unknown, path: string, bytesMax: number): Uint8Array {
  const writer = new ExactWriter(path, bytesMax);
  writer.write(value);
  return writer.bytes;
}

/** The library writes the scalars. It would turn a Map or a class instance into `{}` without an error. */
class Writer {
  #buffer = Buffer.allocUnsafe(128);
  #length = 0;
  readonly #keys: unknown[] = [];

  constructor(
    readonly root: string,
    readonly bytesMax: number,
  ) {}

  get bytes(): Uint8Array {
    return this.#buffer.subarray(0, this.#length);
  }

  write(value: unknown): void {
    if (typeof value === "string" && !value.isWellFormed()) {
      throw this.#refusal("is not valid Unicode; if a character was cut in two, call toWellFormed()");
    } else if (value == null || ["string", "number", "boolean"].includes(typeof value)) {
      this.append(encoder.encodeSharedRef(value));
    } else if (typeof value === "bigint") {
      const fits = value >= -(2n ** 63n) && value < 2n ** 64n;
      if (fits) this.append(bigIntEncoder.encodeSharedRef(value));
      else this.#writeScalar(Scalar.int, value.toString());
    } else if (types.isUint8Array(value)) {
      this.#reserve(value.length);
      this.append(encoder.encodeSharedRef(value));
    } else if (types.isDate(value)) {
      const year = value.getUTCFullYear();
      if (!(year >= 1 && year <= YEAR_MAX))
        throw this.#refusal(`is ${show(value)}; a Date needs a year from 1 to 9999`);
      this.#writeScalar(Scalar.datetime, value.toISOString());
    } else {
      this.#writeContainer(value);
    }
  }

  append(bytes: Uint8Array): void {
    this.#reserve(bytes.length);
    this.#buffer.set(bytes, this.#length);
    this.#length += bytes.length;
  }

  /** Begin a compound value. Its contents follow. */
  protected writeTag(code: number, name: string): void {
    this.#writeHeader(ARRAY, 2);
    this.#writeScalar(code, name);
  }

  #writeContainer(value: unknown): void {
    if (this.#keys.length === DEPTH_MAX) {
      throw new BadRequest(`${this.root} contains itself, or is nested more than ${DEPTH_MAX} deep`);
    } else if (Array.isArray(value)) {
      this.#writeHeader(ARRAY, value.length);
      for (let index = 0; index < value.length; index++) this.#writeItem(index, value[index]);
    } else if (types.isSet(value)) {
      this.writeTag(Tag.SET, "");
      this.#writeContainer([...value]);
    } else if (hasToJson(value)) {
      this.#writeItem("toJSON", value.toJSON());
    } else if (types.isMap(value) || isPlainObject(value)) {
      const entries = types.isMap(value)
        ? [...value]
        : Object.entries(value).filter(([, item]) => item !== undefined);
      this.#writeHeader(MAP, entries.length);
      for (const [key, item] of entries) {
        this.#writeItem(key, key);
        this.#writeItem(key, item);
      }
    } else {
      const kind = typeof value === "object" ? (value?.constructor.name ?? "object") : typeof value;
      throw this.#refusal(
        `is a ${kind}, which cannot be serialized; convert it to plain data, or give it a toJSON`,
      );
    }
  }

  #writeItem(key: unknown, item: unknown): void {
    this.#keys.push(key);
    this.write(item);
    this.#keys.pop();
  }

  #writeHeader([short, long]: readonly [number, number], count: number): void {
    if (count < 16) this.append(Uint8Array.of(short + count));
    else if (count < 2 ** 16) this.append(Uint8Array.of(long, count >> 8, count));
    else this.append(Uint8Array.of(long + 1, count >> 24, count >> 16, count >> 8, count));
  }

  #writeScalar(code: number, text: string): void {
    this.append(encoder.encodeSharedRef(new ExtData(code, Buffer.from(text))));
  }

  #reserve(size: number): void {
    const needed = this.#length + size;
    if (needed > this.bytesMax) {
      throw new PayloadTooLarge(
        `${this.root} takes more than ${this.bytesMax} bytes; ${this.bytesMax === PAYLOAD_BYTES_MAX ? "give the App an object store with `offload`, or " : ""}store the data elsewhere and pass a reference`,
      );
    }
    if (needed > this.#buffer.length) {
      const larger = Buffer.allocUnsafe(Math.max(needed, 2 * this.#buffer.length));
      this.#buffer.copy(larger, 0, 0, this.#length);
      this.#buffer = larger;
    }
  }

  #refusal(problem: string): BadRequest {
    const path = this.#keys.map((key) =>
      typeof key === "string" && /^\w+$/.test(key) ? `.${key}` : `[${show(key)}]`,
    );
    return new BadRequest(`${this.root}${path.join("")} ${problem}`);
  }
}

class ExactWriter extends Writer {
  override write(value: unknown): void {
    if (value === undefined) this.#writeAs(NodeClass.UNDEFINED, null);
    else if (typeof value === "bigint") this.#writeAs(NodeClass.BIGINT, value.toString());
    else if (types.isMap(value)) this.#writeAs(NodeClass.MAP, [...value]);
    else if (types.isUint8Array(value) && !Buffer.isBuffer(value))
      this.#writeAs(NodeClass.UINT8_ARRAY, value);
    else super.write(value);
  }

  #writeAs(name: string, contents: unknown): void {
    this.writeTag(Tag.OBJECT, name);
    super.write(contents);
  }
}

/** Whether it is written as its `toJSON`. That of an HTTP client's error would give the request's credentials. */
export function hasToJson(value: unknown): value is { toJSON(): unknown } {
  if (typeof (value as { toJSON?: unknown } | null | undefined)?.toJSON !== "function") return false;
  return !(value instanceof Error || types.isDate(value) || types.isUint8Array(value) || types.isMap(value));
}
