import typescript from "typescript-eslint";

import layers from "./eslint-layers.mjs";

/** From the top down. A name is a module or a directory of `src/`. DESIGN.md explains them. */
const LAYERS = [
  ["index", "testing"],
  ["app"],
  ["working/worker", "working/attempt", "working/attempt-context"],
  ["working/durable"],
  ["working/commands", "working/host-process", "working/durable/operation"],
  ["working"],
  ["sending"],
  ["offload"],
  ["transport"],
  ["values"],
  [
    "arguments",
    "classes",
    "current-attempt",
    "durations",
    "error-text",
    "errors",
    "final-errors",
    "ids",
    "masked-urls",
    "text",
    "tracing",
    "waiting",
  ],
  ["generated", "tq-error"],
];

export default [
  { ignores: ["dist", "src/generated"] },
  ...typescript.configs.strictTypeChecked.map((config) => ({ ...config, files: ["src/**/*.{ts,mts}"] })),
  ...typescript.configs.recommended.map((config) => ({ ...config, files: ["test/**"] })),
  {
    files: ["src/**/*.{ts,mts}"],
    languageOptions: { parserOptions: { projectService: true } },
    plugins: { tq: { rules: { layers } } },
    rules: {
      "tq/layers": ["error", ...LAYERS],
      "@typescript-eslint/no-confusing-void-expression": ["error", { ignoreArrowShorthand: true }],
      "@typescript-eslint/restrict-template-expressions": ["error", { allowNumber: true }],
      // A handler or an AbortSignal may throw any value, and tq passes it on.
      "@typescript-eslint/prefer-promise-reject-errors": "off",
    },
  },
];
