import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { readdirSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";

// A program that augments tq's types changes them for every file that is compiled with it.
for (const folder of ["types", "augmented-types"]) {
  test(`the programs in ${folder}/ compile, apart from the errors that they expect`, () => {
    const cwd = new URL(folder, import.meta.url);
    const options =
      "--ignoreConfig --noEmit --strict --skipLibCheck --module node16 --target es2022 --types node";
    const tsc = createRequire(import.meta.url).resolve("typescript/bin/tsc");
    const command = [tsc, ...options.split(" "), ...readdirSync(cwd)];
    const { stdout, status } = spawnSync(process.execPath, command, { cwd });
    assert.equal(status, 0, String(stdout));
  });
}
