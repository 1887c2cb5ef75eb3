/** An ESLint rule: imports in `src/` point down the given layers, and form no circle. Imports of types count. */

import { existsSync, readFileSync } from "node:fs";
import { dirname, join, relative, sep } from "node:path";

import ts from "typescript";

const SOURCE = join(import.meta.dirname, "src");

/** Return a file's path below `src/`, without its extension. */
function moduleOf(file) {
  return relative(SOURCE, file)
    .replaceAll(sep, "/")
    .replace(/\.m?[jt]s$/, "");
}

/** Return the SDK's modules that a module imports, each with the position of its import. */
function importsOf(module, text) {
  return ts
    .preProcessFile(text)
    .importedFiles.filter(({ fileName }) => fileName.startsWith("."))
    .map(({ fileName, pos }) => ({ target: moduleOf(join(SOURCE, dirname(module), fileName)), pos }));
}

/** Return a chain of imports that leads from one module to another, if there is any. */
function chainOf(start, end) {
  const chains = new Map([[start, [start]]]);
  for (const [module, chain] of chains) {
    if (module === end) return chain;
    const file = join(SOURCE, `${module}.ts`);
    for (const { target } of importsOf(module, existsSync(file) ? readFileSync(file, "utf8") : ""))
      if (!chains.has(target)) chains.set(target, [...chain, target]);
  }
  return undefined;
}

/** Return the index of the layer that lists the module or else its nearest directory, or -1. */
function layerOf(module, layers) {
  const index = layers.findIndex((names) => names.includes(module));
  return index >= 0 || !module.includes("/") ? index : layerOf(dirname(module), layers);
}

export default {
  meta: { type: "problem", schema: { type: "array", items: { type: "array", items: { type: "string" } } } },
  create: ({ filename, options: layers, sourceCode, report }) => ({
    Program(node) {
      const module = moduleOf(filename);
      const layer = layerOf(module, layers);
      if (layer < 0)
        return report({ node, message: `${module} is in no layer; add it to eslint.config.mjs` });
      for (const { target, pos } of importsOf(module, sourceCode.text)) {
        const loc = sourceCode.getLocFromIndex(pos);
        if (layerOf(target, layers) < layer) report({ loc, message: `${target} is in a higher layer` });
        // `index.mts` re-exports `index.ts`.
        const chain = target !== module && chainOf(target, module);
        if (chain) report({ loc, message: `a circle of imports: ${[module, ...chain].join(" > ")}` });
      }
    },
  }),
};
