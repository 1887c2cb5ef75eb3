/** Identifies the code of a worker that has no release, so that the broker can tell when it has changed. */

import { createHash } from "node:crypto";
import { existsSync, readdirSync, readFileSync, realpathSync, statSync } from "node:fs";
import { dirname, join, relative } from "node:path";

const ENTRIES_MAX = 10_000;
const FILE_BYTES_MAX = 32 * 1024 * 1024;
const DIGEST_CHARS = 12;

let filesDigest: string | undefined;

/** It covers the handlers' text, and the source files of the program's package as they were at the first call. */
export function sourceDigest(handlers: { toString(): string }[]): string {
  filesDigest ??= digestOfFiles();
  return createHash("sha256")
    .update([filesDigest, ...handlers].join("\n"))
    .digest("hex")
    .slice(0, DIGEST_CHARS);
}

/** For a script outside any package, it covers the files beside it. */
function digestOfFiles(): string {
  const script = process.argv[1] && existsSync(process.argv[1]) ? realpathSync(process.argv[1]) : "";
  // A launcher or a framework runs the program from the program's directory.
  const start = script && !script.includes("node_modules") ? dirname(script) : process.cwd();
  const root = packageOf(start);
  const hash = createHash("sha256");
  const paths = entriesOf(root ?? start);
  for (const path of paths) {
    try {
      const stats = statSync(path);
      if (stats.isDirectory() && root) paths.push(...entriesOf(path).slice(0, ENTRIES_MAX - paths.length));
      if (stats.isFile() && /\.[cm]?[jt]sx?$/.test(path) && stats.size <= FILE_BYTES_MAX)
        hash.update(relative(start, path)).update(readFileSync(path));
    } catch {
      // What the process cannot read is not its code.
    }
  }
  return hash.digest("hex");
}

function packageOf(directory: string): string | undefined {
  if (existsSync(join(directory, "package.json"))) return directory;
  return dirname(directory) === directory ? undefined : packageOf(dirname(directory));
}

function entriesOf(directory: string): string[] {
  try {
    const names = readdirSync(directory).filter((name) => !name.startsWith(".") && name !== "node_modules");
    return names
      .sort()
      .slice(0, ENTRIES_MAX)
      .map((name) => join(directory, name));
  } catch {
    return [];
  }
}
