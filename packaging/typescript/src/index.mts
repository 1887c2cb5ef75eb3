// Both module systems load one copy of the classes, so that `instanceof` holds between them.
export * from "./index.js";
export * as default from "./index.js";
