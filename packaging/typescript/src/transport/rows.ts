/** Converts messages to and from the arrays of the protocol, by the generated field tables. */

import { isDeepStrictEqual } from "node:util";

import { Decoder } from "@msgpack/msgpack";

import { Unsupported } from "../errors.js";
import { type Field, FIELDS, type Rows } from "../generated/messages.js";

/** The library refuses this key, which any sender can put in a task's metadata. */
const PROTO = "__proto__";
/** Replaces it during decoding. No UTF-8 decodes to a lone surrogate. */
const PROTO_STAND_IN = "\ud800";
const decoder = new Decoder({
  keyDecoder: {
    canBeCached: () => true,
    decode(bytes, start, length) {
      const key = (bytes as Buffer).toString("utf8", start, start + length);
      return key === PROTO ? PROTO_STAND_IN : key;
    },
  },
});

/** @internal */
export function decodeBody(body: Buffer): unknown[] {
  return decoder.decode(body) as unknown[];
}

/** Every field with every property, and an empty message of each class: V8 is much faster with fixed shapes. */
const SCHEMAS = new Map(
  Object.entries(FIELDS).map(([name, given]) => {
    const fields = given.map(({ name, fallback, row, rows, isMap, since }) => ({
      name,
      fallback,
      row,
      rows,
      isMap,
      since,
    }));
    return [name, { fields, blank: Object.fromEntries(given.map((field) => [field.name, null])) }];
  }),
);

function schemaOf(name: keyof Rows): { fields: Field[]; blank: object } {
  return SCHEMAS.get(name) as { fields: Field[]; blank: object };
}

export function fromRow<Name extends keyof Rows>(name: Name, row: unknown[]): Rows[Name] {
  const { fields, blank } = schemaOf(name);
  const message: Record<string, unknown> = { ...blank };
  let index = 0;
  for (const { name, fallback, row: inner, rows, isMap } of fields) {
    const value = index < row.length ? row[index++] : fallback;
    if (rows) message[name] = (value as unknown[][]).map((each) => fromRow(rows, each));
    else if (inner && value) message[name] = fromRow(inner, value as unknown[]);
    else message[name] = isMap ? withOriginalKeys(value as object) : value;
  }
  return message as unknown as Rows[Name];
}

/** Leaves out trailing fields that are not given. Throws Unsupported for a field that is newer than `version`. */
export function toRow(name: keyof Rows, message: object, version: number): unknown[] {
  const row: unknown[] = [];
  let length = 0;
  for (const { name: key, fallback, row: inner, rows, since = 0 } of schemaOf(name).fields) {
    const value = (message as Record<string, unknown>)[key];
    if (value === undefined) {
      row.push(fallback);
      continue;
    }
    if (since > version && !isDeepStrictEqual(value, fallback))
      throw tooNew(`${name}.${key}`, since, version);
    if (rows) length = row.push((value as object[]).map((each) => toRow(rows, each, version)));
    else if (inner && value) length = row.push(toRow(inner, value, version));
    else length = row.push(typeof value === "string" ? value.toWellFormed() : value);
  }
  row.length = length;
  return row;
}

const UPGRADE_RETRY_MS = 5_000;

export function tooNew(what: string, since: number, version: number): Unsupported {
  const error = new Unsupported(
    `${what} needs protocol version ${since}, but the broker has ${version}; upgrade the broker`,
  );
  error.retryAfterMs = UPGRADE_RETRY_MS;
  return error;
}

function withOriginalKeys(map: object): object {
  if (!(PROTO_STAND_IN in map)) return { ...map };
  return Object.fromEntries(
    Object.entries(map).map(([key, text]) => [key === PROTO_STAND_IN ? PROTO : key, text]),
  );
}
