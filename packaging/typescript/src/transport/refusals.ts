/** Remembers whose key an AuthenticationFailed is about, because a worker's own says nothing about a task. */

import { AuthenticationFailed, type TqError } from "../errors.js";
import type { Settings } from "./settings.js";

const refused = new WeakMap<TqError, Settings>();

export function noteRefusal(error: TqError, settings: Settings | undefined): TqError {
  if (settings && error instanceof AuthenticationFailed) refused.set(error, settings);
  return error;
}

export function copyRefusal(error: TqError, copy: TqError): TqError {
  return noteRefusal(copy, refused.get(error));
}

/** Whether this error refuses the same key for the same broker, in a call of any client. */
export function isRefusalOf(error: unknown, settings: Settings): error is TqError {
  const other = refused.get(error as TqError);
  return other?.apiKey === settings.apiKey && addressesOf(other) === addressesOf(settings);
}

function addressesOf({ addresses }: Settings): string {
  return addresses.map(({ text }) => text).join();
}
