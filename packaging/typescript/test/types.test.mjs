import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { readdirSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";

test("the programs in types/ compile, apart from the errors that they expect", () => {
  const cwd = new URL("types", import.meta.url);
  const options =
    "--ignoreConfig --noEmit --strict --skipLibCheck --module node16 --target es2022 --types node";
  const tsc = createRequire(import.meta.url).resolve("typescript/bin/tsc");
  const { stdout, status } = spawnSync(process.execPath, [tsc, ...options.split(" "), ...readdirSync(cwd)], {
    cwd,
  });
  assert.equal(status, 0, String(stdout));
});
