/** The certificate authorities to trust. Node has a list of its own, while Python uses the system's. */

import tls, { type ConnectionOptions, type SecureContext } from "node:tls";

/**
 * Add the system's authorities to Node's, unless the options say whom to trust.
 * @internal
 */
export function withSystemAuthorities(options: ConnectionOptions, env: NodeJS.ProcessEnv): ConnectionOptions {
  if (options.ca || options.secureContext || options.rejectUnauthorized === false) return options;
  let context: SecureContext | undefined;
  return {
    ...options,
    // Parsing the lists takes tens of milliseconds, so it is done once, at the first connection.
    get secureContext() {
      return (context ??= tls.createSecureContext({ ...options, ca: authorities(env) }));
    },
  };
}

/** Undefined leaves the choice to Node. */
function authorities(env: NodeJS.ProcessEnv): string[] | undefined {
  const flags = [...process.execArgv, env.NODE_OPTIONS].join(" ");
  if (/--use[-_](openssl|bundled)[-_]ca/.test(flags)) return undefined;
  return [...tls.getCACertificates("default"), ...tls.getCACertificates("system")];
}
