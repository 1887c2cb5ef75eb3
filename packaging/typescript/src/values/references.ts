/** The references that stand for offloaded values: `[tag, [SHA-256, size, isCall]]`, wherever the broker passes a result on. */

import { encode, ExtData } from "@msgpack/msgpack";

import { OffloadFailed } from "../errors.js";
import { RecordClass, Tag } from "../generated/constants.js";
import { arrayItems, unpack } from "./unpack.js";

export interface Reference {
  name: string;
  size: number;
  /** It stands for a call's `[args, kwargs]`, or for a raw result that the broker has wrapped as bytes. */
  form: "value" | "call" | "raw";
  start: number;
  end: number;
}

const PAIR = Uint8Array.of(0x92);
const CALL_WITHOUT_INPUT = Uint8Array.of(0x92, 0x90);
const BYTES_8 = 0xc4;
const PREFIX = Buffer.concat([PAIR, encode(new ExtData(Tag.OBJECT, Buffer.from(RecordClass.OFFLOADED)))]);

export function mayHaveReferences(data: Uint8Array): boolean {
  return (Buffer.isBuffer(data) ? data : Buffer.from(data.buffer, data.byteOffset, data.length)).includes(
    PREFIX,
  );
}

export function referenceTo(name: string, size: number, isCall: boolean): Uint8Array {
  const reference = Buffer.concat([PREFIX, encode([Buffer.from(name, "hex"), size, isCall])]);
  return isCall ? Buffer.concat([CALL_WITHOUT_INPUT, reference]) : reference;
}

/** Throws OffloadFailed if one is malformed. */
export function findReferences(data: Uint8Array): Reference[] {
  const references: Reference[] = [];
  for (const [start, end] of mayHaveReferences(data) ? arrayItems(data, PREFIX) : []) {
    const isRaw = data[start] === BYTES_8;
    const item = data.subarray(isRaw ? start + 2 : start, end);
    if (!PREFIX.equals(item.subarray(0, PREFIX.length))) continue;
    const [digest, size, isCall] = [unpack(item.subarray(PREFIX.length), "a reference")].flat();
    if (!Buffer.isBuffer(digest) || digest.length !== 32 || typeof size !== "number" || !(size > 0))
      throw new OffloadFailed("the reference to an offloaded value is malformed");
    references.push({
      name: digest.toString("hex"),
      size,
      form: isRaw ? "raw" : isCall ? "call" : "value",
      start,
      end,
    });
  }
  return references;
}

export function spliceObjects(
  data: Uint8Array,
  references: Reference[],
  objects: Map<string, Uint8Array>,
): Uint8Array {
  const pieces: Uint8Array[] = [];
  let copied = 0;
  for (const { name, form, start, end } of references) {
    const object = objects.get(name) as Uint8Array;
    if (form === "call" && start === CALL_WITHOUT_INPUT.length) return object;
    // The previous result of a chain comes before a call's reference, in place of the call's own empty `args`.
    const piece =
      form === "call" ? object.subarray(CALL_WITHOUT_INPUT.length) : form === "raw" ? encode(object) : object;
    pieces.push(data.subarray(copied, start), piece);
    copied = end;
  }
  return copied ? Buffer.concat([...pieces, data.subarray(copied)]) : data;
}
