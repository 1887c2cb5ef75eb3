/**
 * @file The API key and its permissions. The key is kept only in the tab's session storage, never in a URL or
 * cookie.
 */

const NAME = 'tq.key';

/** The key, empty when there is none. */
export function key() {
  return sessionStorage.getItem(NAME) ?? '';
}

/** @param {string} text */
export function setKey(text) {
  sessionStorage.setItem(NAME, text);
}

export function forgetKey() {
  sessionStorage.removeItem(NAME);
}

let hasUser = false;

/** Whether a proxy has signed the caller in. */
export function isSignedIn() {
  return hasUser;
}

/** @param {import('./schemas.js').Me|null} me */
export function noteUser(me) {
  hasUser = Boolean(me?.user);
}

/**
 * Whether the caller has `permission`.
 * @param {import('./schemas.js').Me|null} me
 * @param {import('./schemas.js').Permission} permission
 */
export function may(me, permission) {
  return me !== null && (me.permissions.includes(permission) || me.permissions.includes('admin'));
}
