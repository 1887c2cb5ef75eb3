/** Task ids: UUIDs, which are text in the API and 16 bytes in the protocol. */

import { createHash, randomFillSync } from "node:crypto";

import { BadRequest } from "./errors.js";
import { show } from "./text.js";

const UUID = /^[\da-f]{8}(-?[\da-f]{4}){3}-?[\da-f]{12}$/i;
const NAMESPACE_URL = "6ba7b811-9dad-11d1-80b4-00c04fd430c8";

export const ID_BYTES = 16;
let entropy = Buffer.alloc(0);

/** Return a UUIDv7. Its time order keeps the broker's writes close together. */
export function newId(): Uint8Array {
  if (!entropy.length) entropy = randomFillSync(Buffer.allocUnsafeSlow(256 * ID_BYTES));
  const id = entropy.subarray(0, ID_BYTES);
  entropy = entropy.subarray(ID_BYTES);
  id.writeUIntBE(Date.now(), 0, 6);
  id.writeUInt8(0x70 | (id.readUInt8(6) & 0x0f), 6);
  id.writeUInt8(0x80 | (id.readUInt8(8) & 0x3f), 8);
  return id;
}

/** Return the UUIDv5 of a task type and a business key, as Python does. No release may change the formula. */
export function namedId(taskType: string, key: unknown): string {
  const isValid =
    typeof key === "string"
      ? key && key.isWellFormed()
      : typeof key === "bigint" || Number.isSafeInteger(key);
  if (!isValid)
    throw new BadRequest(
      `${taskType}.named: the key must be a non-empty string or an integer, not ${show(key)}`,
    );
  const hash = createHash("sha1")
    .update(idFromText(NAMESPACE_URL))
    .update(`tq:${taskType}\n${String(key)}`);
  const id = hash.digest().subarray(0, ID_BYTES);
  id.writeUInt8(0x50 | (id.readUInt8(6) & 0x0f), 6);
  id.writeUInt8(0x80 | (id.readUInt8(8) & 0x3f), 8);
  return idToText(id);
}

/** Whether the id is a UUIDv5, as those of `namedId` are. */
export function isNamedId(id: Uint8Array | undefined): boolean {
  return (id?.[6] ?? 0) >> 4 === 5;
}

export function idFromText(text: unknown, name = "the task id"): Uint8Array {
  if (typeof text !== "string" || !UUID.test(text)) {
    throw new BadRequest(`${name} is ${show(text)}; it must be a UUID`);
  }
  return Buffer.from(text.replaceAll("-", ""), "hex");
}

export function idToText(id: Uint8Array): string {
  const hex = Buffer.from(id.buffer, id.byteOffset, id.length).toString("hex");
  return `${hex.slice(0, 8)}-${hex.slice(8, 12)}-${hex.slice(12, 16)}-${hex.slice(16, 20)}-${hex.slice(20)}`;
}
