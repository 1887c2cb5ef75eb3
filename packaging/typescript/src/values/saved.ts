/** The type that a step's result has once it is saved: an object with a `toJSON` becomes what that returns. */

type Kept = Date | Uint8Array | ReadonlyMap<unknown, unknown> | ReadonlySet<unknown>;

export type Saved<Value> = Value extends Kept
  ? Value
  : Value extends { toJSON(): infer Json }
    ? Json
    : Value extends object
      ? { [Name in keyof Value]: Saved<Value[Name]> }
      : Value;

/** No further arguments if the value has a `toJSON` in its first five levels. Otherwise an impossible one. */
export type IfConverted<Value> = true extends HasToJson<Value, []> ? [] : [never];

type HasToJson<Value, Depth extends unknown[]> = unknown extends Value
  ? false
  : Depth["length"] extends 5
    ? false
    : Value extends Kept
      ? false
      : Value extends { toJSON(): unknown }
        ? true
        : Value extends object
          ? HasToJson<Value extends readonly (infer Item)[] ? Item : Value[keyof Value], [...Depth, unknown]>
          : false;
