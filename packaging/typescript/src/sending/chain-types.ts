/**
 * The compiler's check that each member of a chain can take the result of the one before it.
 * Python converts a value to its annotation, so two types are refused only if no value of one converts to the other.
 */

/** What `chain` returns in place of a Workflow. It cannot be sent or called, and the error shows both types. */
export interface ChainMismatch<Result, Parameter> {
  readonly result: Result;
  readonly parameter: Parameter;
}

/** A ChainMismatch if no result can be the first of the parameters `Taken`, or else `never`. */
export type Mismatch<Result, Taken> = Taken extends [infer Parameter]
  ? true extends MayFit<Result, Parameter, []>
    ? never
    : ChainMismatch<Result, Parameter>
  : never;

/** Includes `true` if any alternative of the result may fit. It looks four levels deep. */
type MayFit<Result, Parameter, Depth extends unknown[]> = unknown extends Result | Parameter
  ? true
  : [Result] extends [never]
    ? true
    : Depth["length"] extends 4
      ? true
      : Overlaps<Shape<Result>, Shape<Parameter>, [...Depth, unknown]>;

type Overlaps<Given, Taken, Depth extends unknown[]> = Given extends "any"
  ? true
  : Given extends { items: infer Item }
    ? Taken extends { items: infer Wanted }
      ? MayFit<Item, Wanted, Depth>
      : Taken extends "any"
        ? true
        : false
    : Given extends { fields: infer Fields }
      ? Taken extends { fields: infer Wanted }
        ? FieldsFit<Fields, Wanted, Depth>
        : Taken extends "any"
          ? true
          : false
      : Taken extends Given | "any"
        ? true
        : false;

type FieldsFit<Fields, Wanted, Depth extends unknown[]> = false extends {
  [Name in keyof Wanted]-?: Name extends keyof Fields
    ? true extends MayFit<Fields[Name], Wanted[Name], Depth>
      ? true
      : false
    : Record<string, never> extends Pick<Wanted, Name>
      ? true
      : false;
}[keyof Wanted]
  ? false
  : true;

/** `root` is the field of a pydantic RootModel, which stands for its value. */
type Shape<Value> = Value extends number | bigint | boolean
  ? "number"
  : Value extends string | Date | Uint8Array
    ? "text"
    : Value extends ReadonlyMap<unknown, unknown> | { root: unknown } | { toJSON(): unknown }
      ? "any"
      : Value extends Iterable<infer Item>
        ? { items: Item }
        : Value extends object
          ? [keyof Value] extends [never]
            ? "any"
            : { fields: Value }
          : "none";
