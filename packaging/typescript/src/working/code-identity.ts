/** Identifies the code of a worker that has no release, so that the broker can tell when it has changed. */

import { createHash } from "node:crypto";
import { existsSync, readdirSync, readFileSync, realpathSync, statSync } from "node:fs";
import { basename, dirname, join, relative } from "node:path";

const ENTRIES_MAX = 10_000;
const FILE_BYTES_MAX = 32 * 1024 * 1024;
const DIGEST_CHARS = 12;
const OWN_NAME = "tq-sdk";

let filesDigest: string | undefined;
let versionsDigest: string | undefined;

/**
 * The part before the plus sign covers the handlers' text, and the source files of the program's package. The rest
 * covers the versions of the installed libraries. Files count as they were at the first call.
 */
export function sourceDigest(handlers: { toString(): string }[]): string {
  filesDigest ??= digestOfFiles();
  versionsDigest ??= digestOf(installedVersions(programDirectory()));
  return `${digestOf([filesDigest, ...handlers])}+${versionsDigest}`;
}

function digestOf(lines: { toString(): string }[]): string {
  return createHash("sha256").update(lines.join("\n")).digest("hex").slice(0, DIGEST_CHARS);
}

function programDirectory(): string {
  const script = process.argv[1] && existsSync(process.argv[1]) ? realpathSync(process.argv[1]) : "";
  // A launcher or a framework runs the program from the program's directory.
  return script && !script.includes("node_modules") ? dirname(script) : process.cwd();
}

/** The name and version of each library that a program in this directory can import, apart from tq. */
function installedVersions(directory: string): string[] {
  const modules = join(directory, "node_modules");
  // pnpm keeps the libraries of libraries there.
  const versions = [...entriesOf(modules), ...entriesOf(join(modules, ".pnpm", "node_modules"))]
    .flatMap((path) => (basename(path).startsWith("@") ? entriesOf(path) : [path]))
    .flatMap(versionOf);
  return dirname(directory) === directory
    ? versions
    : [...versions, ...installedVersions(dirname(directory))];
}

function versionOf(library: string): string[] {
  try {
    const manifest = readFileSync(join(library, "package.json"), "utf8");
    const { name, version } = JSON.parse(manifest) as { name?: string; version?: string };
    return name === OWN_NAME ? [] : [`${name ?? ""}@${version ?? ""}`];
  } catch {
    return [];
  }
}

/** For a script outside any package, it covers the files beside it. */
function digestOfFiles(): string {
  const start = programDirectory();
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
