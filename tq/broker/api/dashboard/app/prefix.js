/**
 * @file The prefixes of the dashboard's paths: a reverse proxy's, and then `/ns/NAME`. Pages use paths from the
 * root; `dom.js`, `router.js`, `api.js` and `live.js` add the prefixes.
 *
 * They are fixed when the page loads. Changing the namespace reloads it, so no data carries over.
 */

const OWN_PATH = new URL(import.meta.url).pathname;
const PROXY = OWN_PATH.slice(0, OWN_PATH.lastIndexOf('/assets/'));

/** The namespace in the URL, empty when there is none. */
export const NAMED = /^\/ns\/([^/]+)/.exec(location.pathname.slice(PROXY.length))?.[1] ?? '';

/** Return a path in a namespace, or in the key's own if it is empty. @param {string} namespace @param {string} path */
export function inNamespace(namespace, path) {
  return `${PROXY}${namespace === '' ? '' : `/ns/${namespace}`}${path}`;
}

/** Prefix an address that starts at the root. Others are returned unchanged. @param {string} address */
export function withPrefix(address) {
  return address.startsWith('/') ? inNamespace(NAMED, address) : address;
}

/** The current page's path, without the prefixes. */
export function currentPath() {
  return location.pathname.slice(inNamespace(NAMED, '').length) || '/';
}
