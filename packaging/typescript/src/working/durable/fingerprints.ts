/** What a step saves about the code that reached it, so that a later run can compare its own with it. */

import { createHash } from "node:crypto";

import { isPlainObject } from "../../arguments.js";
import type { Step } from "../../generated/messages.js";
import { callsOf, rootOf } from "../../sending/workflows.js";
import { unpack } from "../../values/unpack.js";

/** An old step has none of these. */
export interface Fingerprint {
  /** It began as soon as the handler started or got an outcome, so a replay needs no time to come to it. */
  isDirect?: boolean;
  /** A later run need not reach it. */
  isOptional?: boolean;
  /** How many failures were saved before it. Once there are fewer, it may have handled one that was retried. */
  failures?: number;
  /** Checksums of the last few of those. An old step has only their number. */
  lastFailures?: string[];
  /** How many incomplete failures its run had replayed. It had caught up, so their losses did no harm. */
  replayed?: number;
  /** Checksums of the true answers of `ctx.patched` that came just before it, which it makes final. */
  follows?: string[];
  /** Changed code saved it while the task had unread signals, which were sent to other code. */
  isAfterDeploy?: boolean;
  /** It is a wait of `ctx.receive`, so the code that opened it can answer. */
  canAnswer?: boolean;
  /** The workflow of a call, or what a step has sent. */
  child?: Identity;
  /** The workflow of a compensation, or of a call's `compensate`. */
  undo?: Identity;
  /** A checksum of the call that a compensation directly follows. */
  after?: string;
  /** How often the task's code had changed when it was saved. */
  deploys?: number;
  /** Checksums of the properties in the inputs of `child` and `undo`, with which a reason names one. */
  childFields?: Fields;
  undoFields?: Fields;
}

/** Checksums of a workflow's task types and of their inputs. */
export type Identity = [types: string, inputs: string];

type Fields = Record<string, string>;
const [FIELDS_MAX, FIELD_CHARS_MAX] = [8, 24];
/** The input of each identity that is a single task. */
const inputsOf = new WeakMap<Identity, Record<string, unknown>>();

/** Only this many calls of a workflow count, and only the inputs up to this size. */
const [CALLS_MAX, INPUT_BYTES_MAX] = [100, 64 * 1024];
const CHECKSUM_CHARS = 8;

export function fingerprintOf({ signature }: Step): Fingerprint {
  return signature.length ? (unpack(signature, "a step's signature") as Fingerprint) : {};
}

export function identityOf(workflow: unknown, what: string): Identity {
  const calls = [...callsOf(rootOf(workflow, what))];
  const compared = calls.slice(0, CALLS_MAX);
  const inputs = compared.map(({ payload, isRaw }) => inputOf(payload, isRaw, what));
  const identity: Identity = [
    checksum([calls.length, ...compared.map((call) => call.taskType)]),
    checksum(inputs),
  ];
  const [only] = inputs;
  if (inputs.length === 1 && Array.isArray(only) && isPlainObject(only[1])) inputsOf.set(identity, only[1]);
  return identity;
}

export function fieldsOf(identity: Identity | undefined): Fields | undefined {
  const input = identity && inputsOf.get(identity);
  if (!input) return undefined;
  const names = Object.keys(input).filter((name) => Buffer.byteLength(name) <= FIELD_CHARS_MAX);
  const first = names.sort().slice(0, FIELDS_MAX);
  return Object.fromEntries(first.map((name) => [name, checksum([input[name]])]));
}

/** Say what a workflow was saved for, and name the first property that differs. */
export function otherWork(saved: Fields | undefined, identity: Identity): string {
  const present = fieldsOf(identity);
  const names = saved && present ? Object.keys({ ...saved, ...present }) : [];
  const name = names.find((each) => saved?.[each] !== present?.[each]);
  return `another task or input${name === undefined ? "" : ` ('${name}' differs)`}`;
}

/** Return what a checksum covers of a serialized input. */
export function inputOf(payload: Uint8Array, isRaw: boolean, what: string): unknown {
  if (payload.length > INPUT_BYTES_MAX) return null;
  return isRaw ? payload : unpack(payload, what);
}

export function checksum(value: unknown): string {
  return createHash("sha256")
    .update(JSON.stringify(value, canonical))
    .digest("base64")
    .slice(0, CHECKSUM_CHARS);
}

/** The order of an object's properties does not count. */
function canonical(_name: string, value: unknown): unknown {
  if (typeof value === "bigint") return value.toString();
  if (value instanceof Set || value instanceof Map) return [...value];
  if (!isPlainObject(value)) return value;
  return Object.fromEntries(Object.entries(value).sort(([one], [other]) => (one < other ? -1 : 1)));
}
