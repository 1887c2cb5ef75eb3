/** Saves the error that fails a task, so that its `TaskFailed` has it as `exception`. */

import { isPlainObject } from "../arguments.js";
import { errorName } from "../error-text.js";
import { TaskFailed } from "../errors.js";
import { EXCEPTION_BYTES_MAX, NAME_CHARS_MAX } from "../generated/constants.js";
import { maskUrls } from "../masked-urls.js";
import { shorten } from "../text.js";
import { pack } from "../values/pack.js";
import { type SavedRecord, savedExceptions } from "../values/unpack.js";
import { isError, toSaved } from "./saved-errors.js";

const TEXT_CHARS_MAX = 1_000;
const VALUES_BYTES_MAX = EXCEPTION_BYTES_MAX / 2;
/** The size of a property beside its name and value. */
const PROPERTY_BYTES = 20;
const TOO_LARGE = "was too large to save";
const SECRET = "holds a secret, as in a URL, so only a calling task gets it";
const NOT_SAVED = "may hold a credential, or cannot be serialized";
const LOSSES_MAX = 30;
const LOST_NAME_CHARS_MAX = 64;

/** Return the `SettleItem.exception`, in which each property is whole or named as lost. Never throws. */
export function packException(error: unknown): Uint8Array | undefined {
  if (error instanceof TaskFailed) return error.exception && savedExceptions.get(error.exception);
  if (!isError(error)) return undefined;
  try {
    const { attributes, secrets, lost } = propertiesOf(error);
    const hidden = Object.fromEntries(Object.keys(secrets).map((key) => [key, SECRET]));
    const saved = {
      classes: [`:${shorten(errorName(error), NAME_CHARS_MAX)}`], // no Python module has an empty name
      text: shorten(maskUrls(error.message), TEXT_CHARS_MAX).toWellFormed(),
      record: { attributes, lost: { ...lost, ...hidden } },
    };
    // The broker finds the secrets only as the first of four entries.
    const whole = Object.keys(secrets).length ? { secrets: { attributes: secrets, lost }, ...saved } : saved;
    return pack(whole, "the error", EXCEPTION_BYTES_MAX);
  } catch {
    return undefined;
  }
}

/** Sort the properties into those for any reader, those for a calling task, and the causes of the others. */
function propertiesOf(error: Error) {
  const attributes: SavedRecord["attributes"] = {};
  const secrets: SavedRecord["attributes"] = {};
  const lost = new Map<string, string>();
  const { fields = {}, losses = [] } = toSaved(error);
  const changed = losses.filter((loss) => loss.class === undefined).map((loss) => loss.path[0]);
  for (const key of changed) if (key !== undefined && !(key in fields)) lost.set(key, NOT_SAVED);
  let bytesLeft = VALUES_BYTES_MAX;
  for (const [key, copy] of Object.entries(fields)) {
    if (["name", "message", "__proto__"].includes(key)) continue;
    // The copy has no passwords in its URLs.
    const value: unknown = typeof copy === "string" ? Reflect.get(error, key) : copy;
    const packed = pack(value, key, Infinity);
    const bytes = 2 * Buffer.byteLength(key) + packed.length + PROPERTY_BYTES;
    if (bytes > bytesLeft) lost.set(key, TOO_LARGE);
    else if (changed.includes(key) && hasText(value, (text) => text.includes(":***@")))
      lost.set(key, NOT_SAVED);
    else {
      const isSecret = hasText(value, (text) => maskUrls(text) !== text);
      (isSecret ? secrets : attributes)[key] = ["value", packed];
      bytesLeft -= bytes + (isSecret ? SECRET.length : 0);
    }
  }
  const named = [...lost].filter(([key]) => key.length <= LOST_NAME_CHARS_MAX).slice(0, LOSSES_MAX);
  return { attributes, secrets, lost: Object.fromEntries(named) };
}

function hasText(value: unknown, matches: (text: string) => boolean): boolean {
  if (typeof value === "string") return matches(value);
  if (value instanceof Uint8Array) {
    const text = Buffer.from(value).toString();
    return text.includes("://") && matches(text);
  }
  const isIterable = Array.isArray(value) || value instanceof Set || value instanceof Map;
  const parts: unknown[] = isIterable ? [...value] : isPlainObject(value) ? Object.entries(value) : [];
  return parts.some((part) => hasText(part, matches));
}
