import typescript from "typescript-eslint";

export default [
  { ignores: ["dist", "src/generated"] },
  ...typescript.configs.strictTypeChecked.map((config) => ({ ...config, files: ["src/**/*.{ts,mts}"] })),
  ...typescript.configs.recommended.map((config) => ({ ...config, files: ["test/**"] })),
  {
    files: ["src/**/*.{ts,mts}"],
    languageOptions: { parserOptions: { projectService: true } },
    rules: {
      "@typescript-eslint/no-confusing-void-expression": ["error", { ignoreArrowShorthand: true }],
      "@typescript-eslint/restrict-template-expressions": ["error", { allowNumber: true }],
      // A handler or an AbortSignal may throw any value, and tq passes it on.
      "@typescript-eslint/prefer-promise-reject-errors": "off",
    },
  },
];
