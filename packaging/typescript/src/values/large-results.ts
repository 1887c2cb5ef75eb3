/** Follows the reference to a result that is too large for one message. It is a whole value, or a call's first argument. */

import { encode, ExtData } from "@msgpack/msgpack";

import { RecordClass, REFERENCE_CODE, Tag } from "../generated/constants.js";
import type { ResultPage, Rows } from "../generated/messages.js";

const PAIR = 0x92;
/** A task's id, the size, and whether it stands for that task's input. */
const [ID_BYTES, FIELDS_BYTES] = [16, 25];
const HEAD = Buffer.concat([
  Uint8Array.of(PAIR),
  encode(new ExtData(Tag.OBJECT, Buffer.from(RecordClass.REFERENCE))),
  encode(new ExtData(REFERENCE_CODE, new Uint8Array(FIELDS_BYTES))).subarray(0, -FIELDS_BYTES),
]);
const REFERENCE_BYTES = HEAD.length + FIELDS_BYTES;

/** Return where the reference begins, or -1. */
export function findLargeResult(data: Uint8Array): number {
  if (data[0] !== PAIR || data.length < REFERENCE_BYTES) return -1;
  const isAt = (start: number): boolean => HEAD.equals(data.subarray(start, start + HEAD.length));
  if (data.length === REFERENCE_BYTES) return isAt(0) ? 0 : -1;
  const args = data[1] ?? 0;
  const start = args > 0x90 && args < 0xa0 ? 2 : args === 0xdc ? 4 : args === 0xdd ? 6 : -1;
  return start > 0 && isAt(start) ? start : -1;
}

/** Return the data with the value in place of its reference, if it has one. */
export async function withLargeResult(
  data: Uint8Array,
  readPage: (request: Rows["ReadResults"]) => Promise<ResultPage>,
): Promise<Uint8Array> {
  const start = findLargeResult(data);
  if (start < 0) return data;
  const fields = data.subarray(start + HEAD.length, start + REFERENCE_BYTES);
  const source = { taskId: fields.subarray(0, ID_BYTES), isInput: fields.at(-1) === 1 };
  const pieces = [data.subarray(0, start)];
  let cursor = "";
  do {
    const page = await readPage({ ...source, cursor });
    pieces.push(page.data);
    cursor = page.nextCursor;
  } while (cursor);
  return Buffer.concat([...pieces, data.subarray(start + REFERENCE_BYTES)]);
}
