/** The certificate authorities to trust. Node has a list of its own, while Python uses the system's. */

import { readFileSync } from "node:fs";
import tls, { type ConnectionOptions, type SecureContext } from "node:tls";

/** Where Debian, Red Hat, SUSE and Alpine keep the system's list. */
const SYSTEM_BUNDLES = [
  "/etc/ssl/certs/ca-certificates.crt",
  "/etc/pki/tls/certs/ca-bundle.crt",
  "/etc/ssl/ca-bundle.pem",
  "/etc/ssl/cert.pem",
];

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
  const { getCACertificates } = tls as { getCACertificates?: (list: string) => string[] }; // from Node 22.15
  const flags = [...process.execArgv, env.NODE_OPTIONS].join(" ");
  if (/--use[-_](openssl|bundled)[-_]ca/.test(flags)) return undefined;
  if (getCACertificates) return [...getCACertificates("default"), ...getCACertificates("system")];
  const system = (env.SSL_CERT_FILE ? [env.SSL_CERT_FILE] : SYSTEM_BUNDLES).flatMap(readIfPresent)[0];
  return system ? [...tls.rootCertificates, ...readIfPresent(env.NODE_EXTRA_CA_CERTS), system] : undefined;
}

/** OpenSSL and Node also go on without a list that they cannot read. */
function readIfPresent(path: string | undefined): string[] {
  try {
    return path ? [readFileSync(path, "utf8")] : [];
  } catch {
    return [];
  }
}
