import assert from "node:assert/strict";
import { test } from "node:test";

test("an older Node is refused at the import", async () => {
  Object.defineProperty(process.versions, "node", { value: "24.1.0" }); // each module has its own process
  await assert.rejects(import("tq-sdk"), /needs Node 26 or newer, but this is Node 24\.1\.0/);
});
