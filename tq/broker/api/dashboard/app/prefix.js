/**
 * @file The path prefix under which a reverse proxy serves the dashboard. Pages use paths from the root;
 * `dom.js`, `router.js`, `api.js` and `live.js` add the prefix.
 */

const OWN_PATH = new URL(import.meta.url).pathname;
const PREFIX = OWN_PATH.slice(0, OWN_PATH.lastIndexOf('/assets/'));

/** Prefix an address that starts at the root. Others are returned unchanged. @param {string} address */
export function withPrefix(address) {
  return address.startsWith('/') ? PREFIX + address : address;
}

/** The current page's path, without the prefix. */
export function currentPath() {
  return location.pathname.slice(PREFIX.length) || '/';
}
