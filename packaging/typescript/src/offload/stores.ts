/** Where large values are kept: the interface, and the stores for a directory and for S3. */

import { createHash, randomBytes, randomUUID } from "node:crypto";
import { mkdir, open, readdir, readFile, rename, rm, writeFile } from "node:fs/promises";
import { join, resolve } from "node:path";

import { BadRequest } from "../errors.js";

/** An object's name is the SHA-256 of its data, in hex. The signal aborts when tq stops waiting. */
export interface ObjectStore {
  /** Resolves with `undefined` only if the object does not exist. Any other failure must reject. */
  get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined>;
  /** Resolves once the object is durable. */
  put(name: string, data: Uint8Array, signal: AbortSignal): Promise<unknown>;
  /** Tells this store from any other. Without it, a missing object never counts as lost. */
  readonly name?: string;
  /**
   * The ids under which Python knows the store too. By default there is one, the hash of `name`.
   * @internal
   */
  ids?(): Promise<string[]>;
  /**
   * Give a directory an id, if it has objects or these allow it.
   * @internal
   */
  mark?(mayCreate: boolean, mayBeEmpty: boolean): Promise<void>;
}

export interface OffloadOptions {
  store: ObjectStore;
  /** A value that takes more bytes than this is offloaded. From 1 KiB to 1,000 KiB; the default is 512 KiB. */
  above?: number;
  /** Up to four stores in which to look for an object that `store` lacks. */
  readFrom?: readonly ObjectStore[];
}

/** The class `S3` of `@aws-sdk/client-s3`. */
export interface S3Like {
  getObject(
    input: { Bucket: string; Key: string },
    options: object,
  ): Promise<{ Body?: { transformToByteArray(): Promise<Uint8Array> } }>;
  putObject(input: { Bucket: string; Key: string; Body: Uint8Array }, options: object): Promise<unknown>;
  readonly config?: {
    endpoint?:
      (() => Promise<{ protocol: string; hostname: string; port?: number; path: string }>) | undefined;
  };
}

/** Holds a directory whose name is the store's id. Deleting old files leaves it. */
export const MARKER = ".tq-store";

/** A directory that all processes share. It is Python's `file://` store. */
export function directoryStore(path: string): ObjectStore {
  if (typeof path !== "string" || !path || path.includes("://"))
    throw new BadRequest("directoryStore takes the path of a directory");
  const directory = resolve(path);
  return {
    name: `file://${directory}`,
    get: (name, signal) => unlessMissing(readFile(join(directory, name), { signal })),
    async put(name, data, signal) {
      const partial = join(directory, `.${randomUUID()}`);
      try {
        await writeFile(partial, data, { signal });
        await sync(partial);
        await rename(partial, join(directory, name));
      } finally {
        await rm(partial, { force: true });
      }
      await sync(directory);
    },
    ids: async () => (await unlessMissing(readdir(join(directory, MARKER)))) ?? [],
    async mark(mayCreate, mayBeEmpty) {
      const names = await unlessMissing(readdir(directory));
      if (!(names ? mayBeEmpty || names.some((name) => /^[\da-f]{64}$/.test(name)) : mayCreate)) return;
      await mkdir(join(directory, MARKER, randomBytes(16).toString("hex")), { recursive: true });
      await sync(join(directory, MARKER));
    },
  };
}

/** A bucket, through the application's own `new S3(...)`. It is Python's `s3://bucket/prefix`. */
export function s3Store(
  client: S3Like,
  { bucket, prefix = "" }: { bucket: string; prefix?: string },
): ObjectStore {
  if (typeof (client as Partial<S3Like> | null)?.getObject !== "function" || !bucket)
    throw new BadRequest(
      "s3Store takes new S3(...) of @aws-sdk/client-s3, not an S3Client, and { bucket, prefix }",
    );
  const path = prefix.replace(/^\/+|\/+$/g, "");
  const url = `s3://${bucket}${path && "/"}${path}`;
  const locate = (name: string): { Bucket: string; Key: string } => ({
    Bucket: bucket,
    Key: path ? `${path}/${name}` : name,
  });
  return {
    name: url,
    async get(name, abortSignal) {
      try {
        return await (await client.getObject(locate(name), { abortSignal })).Body?.transformToByteArray();
      } catch (error) {
        if ((error as Error).name === "NoSuchKey") return undefined;
        throw error;
      }
    },
    put: (name, Body, abortSignal) => client.putObject({ ...locate(name), Body }, { abortSignal }),
    ids: async () => [idOf([url, ...(await endpointsOf(client))].join(" "))],
  };
}

export function idOf(address: string): string {
  return createHash("sha256").update(address).digest("hex").slice(0, 32);
}

/** As Python spells them. There is none for AWS itself. */
async function endpointsOf(client: S3Like): Promise<string[]> {
  const endpoint = await client.config?.endpoint?.();
  if (!endpoint)
    return [
      ...new Set([process.env.AWS_ENDPOINT_URL ?? [], process.env.AWS_ENDPOINT_URL_S3 ?? []].flat()),
    ].sort();
  const { protocol, hostname, port, path } = endpoint;
  return [`${protocol}//${hostname}${port ? `:${port}` : ""}${path.replace(/\/$/, "")}`];
}

async function unlessMissing<T>(reading: Promise<T>): Promise<T | undefined> {
  try {
    return await reading;
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENOENT") return undefined;
    throw error;
  }
}

async function sync(path: string): Promise<void> {
  const file = await open(path);
  await file.sync().finally(() => file.close());
}
