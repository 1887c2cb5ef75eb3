/** Makes `instanceof` hold between copies of this package, of which a bundler or npm may load several. */

interface Class {
  readonly prototype: object;
}

const NAME = Symbol.for("tq-sdk.class");

/** The prototypes of this copy's shared classes, by name. */
export const SHARED_PROTOTYPES = new Map<string, object>();

/** The keys identify the classes, because a minifier changes their own names. */
export function shareClasses(classes: Record<string, Class>): void {
  for (const [name, shared] of Object.entries(classes)) {
    Object.defineProperty(shared.prototype, NAME, { value: name });
    Object.defineProperty(shared, Symbol.hasInstance, { value: hasInstance });
    SHARED_PROTOTYPES.set(name, shared.prototype);
  }
}

/** Return the name of a shared class of any copy. An application's subclass has none. */
export function sharedName(prototype: object): string | undefined {
  return Object.getOwnPropertyDescriptor(prototype, NAME)?.value as string | undefined;
}

function hasInstance(this: Class, value: unknown): boolean {
  const prototype = typeof value === "object" && value && Reflect.getPrototypeOf(value);
  if (!prototype) return false;
  const name = sharedName(prototype);
  const isSame = prototype === this.prototype || (name !== undefined && name === sharedName(this.prototype));
  return isSame || hasInstance.call(this, prototype);
}
