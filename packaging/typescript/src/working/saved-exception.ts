/** Saves the error that fails a task, so that its `TaskFailed` has it as `exception`. */

import { isPlainObject } from "../arguments.js";
import { TaskFailed } from "../errors.js";
import { EXCEPTION_BYTES_MAX, NAME_CHARS_MAX } from "../generated/constants.js";
import { shorten } from "../text.js";
import { pack } from "../values/pack.js";
import { type SavedException, savedExceptions } from "../values/unpack.js";
import { isError, toSaved } from "./durable/saved-errors.js";
import { errorName } from "./error-text.js";
import { maskUrls } from "./masked-urls.js";

const TEXT_CHARS_MAX = 1_000;
const VALUES_BYTES_MAX = EXCEPTION_BYTES_MAX / 2;
/** The size of a property beside its name and value. */
const PROPERTY_BYTES = 20;

/** Return the `SettleItem.exception`, without the properties that may hold a credential or do not fit. Never throws. */
export function packException(error: unknown): Uint8Array | undefined {
  if (error instanceof TaskFailed) return error.exception && savedExceptions.get(error.exception);
  if (!isError(error)) return undefined;
  try {
    const attributes: NonNullable<SavedException["record"]>["attributes"] = {};
    let bytesLeft = VALUES_BYTES_MAX;
    for (const [key, value] of Object.entries(toSaved(error).fields ?? {})) {
      const packed = pack(masked(value), key, Infinity);
      const bytes = Buffer.byteLength(key) + packed.length + PROPERTY_BYTES;
      if (["name", "message", "__proto__"].includes(key) || bytes > bytesLeft) continue;
      attributes[key] = ["value", packed];
      bytesLeft -= bytes;
    }
    const classes = [`:${shorten(errorName(error), NAME_CHARS_MAX)}`]; // no Python module has an empty name
    const text = shorten(maskUrls(error.message), TEXT_CHARS_MAX).toWellFormed();
    return pack({ classes, text, record: { attributes } }, "the error", EXCEPTION_BYTES_MAX);
  } catch {
    return undefined;
  }
}

function masked(value: unknown): unknown {
  if (typeof value === "string") return maskUrls(value);
  if (Array.isArray(value)) return value.map(masked);
  if (!isPlainObject(value)) return value;
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, masked(item)]));
}
