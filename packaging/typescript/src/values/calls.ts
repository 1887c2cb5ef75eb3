/** A task's payload: msgpack of `[args, kwargs]`, or the JSON that a REST client sent. */

import { randomUUID } from "node:crypto";

import { isPlainObject } from "../arguments.js";
import { BadRequest, messageOf } from "../errors.js";
import { show } from "../text.js";
import { pack } from "./pack.js";
import { narrow, unpack } from "./unpack.js";

const NO_POSITIONAL_ARGUMENTS = Uint8Array.of(0x92, 0x90);
const MSGPACK_PAIR_MARKERS = [0x92, 0xdc, 0xdd];
/** A pattern for a whole string would overflow V8's stack on a few million escapes. */
const JSON_ESCAPE_QUOTE_OR_NUMBER = /\\.|"|-?\d[\d.eE+-]*/g;

export interface Call {
  input: Record<string, unknown>;
  /** The previous result of a chain, which the broker inserts. */
  previous: unknown;
}

export function packCall(input: unknown, taskType: string, bytesMax: number): Uint8Array {
  if (!isPlainObject(input)) {
    throw new BadRequest(`${taskType}: the input is ${show(input)}; it must be a plain object`);
  }
  return pack(input, `${taskType}: input`, bytesMax, NO_POSITIONAL_ARGUMENTS);
}

export function unpackCall(payload: Uint8Array): Call {
  const isMsgpack = MSGPACK_PAIR_MARKERS.includes(payload[0] ?? 0);
  const [args, input] = isMsgpack ? (unpack(payload, "the input") as unknown[]) : splitJson(payload);
  if (!Array.isArray(args) || args.length > Number(isMsgpack) || !isPlainObject(input)) {
    throw new BadRequest("the input is not an object; send keyword arguments, as @app.external does");
  }
  return { input, previous: args[0] };
}

/** REST shows a call as `{"args": [], "kwargs": {...}}`, so that form can be sent again. */
function splitJson(payload: Uint8Array): unknown[] {
  const document = parseJson(new TextDecoder().decode(payload).trim() || "null") ?? {};
  const isCall = isPlainObject(document) && Object.keys(document).sort().join() === "args,kwargs";
  return isCall ? [document.args, document.kwargs] : [[], document];
}

/** `JSON.parse` would round large integers, so they pass through it as marked strings. */
function parseJson(text: string): unknown {
  try {
    if (!/\d{16}/.test(text)) return JSON.parse(text);
    const mark = randomUUID();
    return JSON.parse(markLargeIntegers(text, mark), (_key, value: unknown) =>
      typeof value === "string" && value.startsWith(mark) ? narrow(BigInt(value.slice(mark.length))) : value,
    );
  } catch (error) {
    throw new BadRequest(`the payload is neither a msgpack call nor JSON (${messageOf(error)})`);
  }
}

function markLargeIntegers(json: string, mark: string): string {
  let isInString = false;
  return json.replace(JSON_ESCAPE_QUOTE_OR_NUMBER, (token) => {
    if (token === '"') isInString = !isInString;
    return !isInString && /^-?[1-9]\d{15}\d*$/.test(token) ? `"${mark}${token}"` : token;
  });
}
