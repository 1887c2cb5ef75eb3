/** Checks a task's input, a message or a reply with a Standard Schema, the interface that zod, valibot and others implement. */

import { BadRequest, InvalidInput } from "../errors.js";
import { shorten, show } from "../text.js";

type Verdict<Output> =
  | { readonly value: Output; readonly issues?: undefined }
  | {
      readonly issues: readonly {
        message: string;
        path?: readonly (PropertyKey | { key: PropertyKey })[] | undefined;
      }[];
    };

/** A sender gives an `Input`, and the handler gets an `Output`. */
export interface Schema<Input = unknown, Output = Input> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Verdict<Output> | Promise<Verdict<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

const ISSUES_SHOWN_MAX = 5;
const ISSUE_CHARS_MAX = 200;

export function checkSchema(schema: Schema | undefined, what: string, option = "input"): void {
  if (schema !== undefined && !(schema as Partial<Schema> | null)?.["~standard"])
    throw new BadRequest(
      `${what}: ${option} is ${show(schema)}; it must be a Standard Schema, as of zod or valibot`,
    );
}

/** Return the schema's output, or throw InvalidInput. The result is a promise if the schema is asynchronous. */
export function checkInput(schema: Schema, input: unknown, what: string, root = "input"): unknown {
  const conclude = (verdict: Verdict<unknown>): unknown => {
    if (!verdict.issues) return verdict.value;
    const issues = verdict.issues.map(({ message, path = [] }) => ({
      path: path.map((part) => String(typeof part === "object" ? part.key : part)).join("."),
      message,
    }));
    const shown = issues
      .slice(0, ISSUES_SHOWN_MAX)
      .map(({ path, message }) => shorten(`${root}${path && "."}${path}: ${message}`, ISSUE_CHARS_MAX));
    throw Object.assign(new InvalidInput(`${what}: ${shown.join("; ")}`), { issues });
  };
  const verdict = schema["~standard"].validate(input);
  return "then" in verdict ? verdict.then(conclude) : conclude(verdict);
}
