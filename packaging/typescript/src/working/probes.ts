/** Answers a platform's liveness and readiness probes over HTTP, as `tq-worker` does on its metrics port. */

import { once } from "node:events";
import { createServer, type IncomingMessage } from "node:http";
import type { AddressInfo } from "node:net";

import { checkInteger, checkOptions } from "../arguments.js";
import { BadRequest, messageOf } from "../errors.js";
import { show } from "../text.js";
import type { ProbeOptions } from "./context.js";

const PORT_MAX = 65_535;
const HOST_CHARS_MAX = 255;
const HEADER_BYTES_MAX = 8 * 1024;
const REQUEST_MS = 5_000;
/** At this limit, a new connection closes the oldest, so that idle ones cannot make a probe fail. */
const CONNECTIONS_MAX = 32;

export class Probes {
  readonly #port: number;
  readonly #host: string;
  readonly #connections = new Set<{ destroy(): void }>();
  readonly #server = createServer({ maxHeaderSize: HEADER_BYTES_MAX }, (request, response) => {
    const [status, text] = this.#answer(request);
    response.writeHead(status, { "Content-Type": "text/plain; charset=utf-8", Connection: "close" });
    response.end(`${text}\n`);
  });

  /** Throws BadRequest. */
  constructor(
    options: ProbeOptions,
    readonly isReady: () => boolean,
  ) {
    checkOptions(options, ["port", "host"], "probes");
    const { port, host = "0.0.0.0" } = options;
    this.#port = checkInteger(port, "probes.port", 0, PORT_MAX);
    if (typeof host !== "string" || !host || host.length > HOST_CHARS_MAX)
      throw new BadRequest(`probes.host is ${show(host)}; it must be an address, such as "127.0.0.1"`);
    this.#host = host;
    this.#server.setTimeout(REQUEST_MS).on("connection", (socket) => {
      const [oldest] = this.#connections;
      if (oldest && this.#connections.size >= CONNECTIONS_MAX && this.#connections.delete(oldest))
        oldest.destroy();
      this.#connections.add(socket);
      socket.once("close", () => this.#connections.delete(socket));
    });
  }

  /** Return the address. Rejects with BadRequest if it is in use, or is not one of this host. */
  async listen(): Promise<AddressInfo> {
    try {
      await once(this.#server.listen(this.#port, this.#host), "listening");
    } catch (error) {
      const problem = `cannot serve probes on ${this.#host}:${this.#port}: ${messageOf(error)}`;
      throw new BadRequest(`${problem}; choose another probes.port or probes.host`, { cause: error });
    }
    this.#server.on("error", () => undefined); // a connection that cannot be accepted fails only its own probe
    return this.#server.address() as AddressInfo;
  }

  close(): void {
    this.#server.close();
    this.#server.closeAllConnections();
  }

  #answer({ method, url = "" }: IncomingMessage): [status: number, text: string] {
    const [path] = url.split("?");
    const usage = "only GET /livez and /readyz are supported";
    if (method !== "GET" && method !== "HEAD") return [405, usage];
    if (path === "/livez") return [200, "alive"];
    if (path !== "/readyz") return [404, usage];
    return this.isReady() ? [200, "ready"] : [503, "not ready"];
  }
}
