/**
 * @file HTTP client: adds the API key and a timeout, and reports every failure as an ApiError. After a 401,
 * requests wait on one shared key prompt and are then retried. Behind a proxy that signs users in, they fail,
 * and the user is asked to sign in again.
 */

import { withPrefix } from './prefix.js';
import { isSignedIn, key } from './session.js';

/** Longer than the broker's own 30 s timeout. */
const CALL_MS_MAX = 35_000;

/** A failed request. `outcome` says whether it can be retried. */
export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {{status?: number, code?: string, outcome?: string, retryAfterMs?: number}} [details] status 0 means
   *   no response
   */
  constructor(message, details = {}) {
    super(message);
    this.status = details.status ?? 0;
    this.code = details.code ?? '';
    this.outcome = details.outcome ?? 'unavailable';
    this.retryAfterMs = details.retryAfterMs ?? 0;
  }
}

/** @type {(wrongKey: boolean) => Promise<void>} */
let askForKey = async () => {
  throw new ApiError('the broker requires an API key', { status: 401 });
};
/** @type {Promise<void>|null} */
let pendingPrompt = null;

/**
 * Set the key prompt, which resolves once a key is entered.
 * @param {(wrongKey: boolean) => Promise<void>} prompt
 */
export function setAskForKey(prompt) {
  askForKey = prompt;
}

let askToSignIn = () => {};

/** Set what happens each time that a proxy requires a new sign-in. @param {() => void} prompt */
export function setAskToSignIn(prompt) {
  askToSignIn = prompt;
}

let onUnknownOutcome = () => {};

/** Set what happens when a write may or may not have been applied. @param {() => void} react */
export function setOnUnknownOutcome(react) {
  onUnknownOutcome = react;
}

/** @param {unknown} error */
export function isUnknownOutcome(error) {
  return error instanceof ApiError && error.outcome === 'unknown';
}

/**
 * @typedef {Object<string, string|number|boolean|null|undefined>} Query null, undefined and empty values are
 *   omitted
 */

/**
 * @typedef {object} Options
 * @property {Query} [query]
 * @property {unknown} [body]
 * @property {AbortSignal|undefined} [signal]
 * @property {number[]} [accept] error statuses to treat as success
 * @property {boolean} [neverPrompts] fail instead of asking for a key
 * @property {boolean} [isRead] it changes nothing, whatever its method
 */

/**
 * Send a request and return its JSON body. Throws ApiError, or the abort reason of `signal`.
 * @param {'GET'|'POST'|'PUT'|'PATCH'|'DELETE'} method
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export async function call(method, path, options = {}) {
  try {
    return await callWithKey(method, path, options);
  } catch (error) {
    if (!(error instanceof ApiError && isUnknownOutcome(error))) throw error;
    if (method === 'GET' || options.isRead) error.outcome = 'unavailable';
    else onUnknownOutcome();
    throw error;
  }
}

/** @param {string} method @param {string} path @param {Options} options */
async function callWithKey(method, path, options) {
  for (;;) {
    const used = key();
    const response = await send(method, path, options);
    if (await needsSignIn(response)) {
      askToSignIn();
      throw new ApiError('Your sign-in has expired.', { status: 401, outcome: 'rejected' });
    }
    if (response.status !== 401 || options.neverPrompts) return parseResponse(response, options);
    // Another request may already have prompted for a newer key.
    if (key() === used) {
      pendingPrompt ??= askForKey(used !== '').finally(() => (pendingPrompt = null));
      await pendingPrompt;
    }
  }
}

/**
 * Whether a proxy wants a new sign-in. Its 401 lacks the broker's error code, and the broker redirects none of
 * these requests. A key cannot help a signed-in user, because the proxy replaces it. A body that could not be
 * read, as after an abort, does not tell who refused.
 * @param {Response} response
 */
async function needsSignIn(response) {
  if (response.status !== 401) return response.type === 'opaqueredirect';
  if (isSignedIn()) return true;
  try {
    return (await response.clone().json())?.code !== 'AUTHENTICATION_FAILED';
  } catch (error) {
    return error instanceof SyntaxError;
  }
}

/**
 * @param {string} method
 * @param {string} path
 * @param {Options} options
 */
async function send(method, path, options) {
  /** @type {Record<string, string>} */
  const headers = { Accept: 'application/json' };
  if (key() !== '') headers['Authorization'] = `Bearer ${key()}`;
  if (options.body !== undefined) headers['Content-Type'] = 'application/json';
  const limit = AbortSignal.timeout(CALL_MS_MAX);
  // A browser would resolve the name `.` or `..` as a directory, unless the slash before it is encoded.
  const literal = path.replace(/\/(?=\.\.?(\/|$))/g, '%2F');
  try {
    return await fetch(withPrefix(literal) + search(options.query ?? {}), {
      method,
      headers,
      signal: options.signal === undefined ? limit : AbortSignal.any([options.signal, limit]),
      ...(options.body === undefined ? {} : { body: JSON.stringify(options.body) }),
      cache: 'no-store',
      credentials: 'same-origin',
      redirect: 'manual',
    });
  } catch (error) {
    options.signal?.throwIfAborted();
    throw notResponding();
  }
}

/** The request may have reached the broker before the connection failed. */
function notResponding() {
  return new ApiError('The broker is not responding.', { outcome: 'unknown' });
}

/** @param {Query} query */
function search(query) {
  const found = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value !== null && value !== undefined && value !== '') found.set(name, String(value));
  }
  const text = found.toString();
  return text === '' ? '' : `?${text}`;
}

/**
 * @param {Response} response
 * @param {Options} options
 */
async function parseResponse(response, options) {
  if (response.status === 204) return null;
  const document = await response
    .text()
    .then(parseJson)
    .catch(() => null);
  if (document !== null && (response.ok || options.accept?.includes(response.status))) return document;
  options.signal?.throwIfAborted();
  if (response.ok) throw notResponding();
  throw new ApiError(document?.error ?? `The broker returned status ${response.status}.`, {
    status: response.status,
    code: document?.code,
    // A proxy's own error does not tell whether the broker got the request.
    outcome: document?.outcome ?? (response.status >= 500 ? 'unknown' : 'rejected'),
    retryAfterMs: 1000 * Number(response.headers.get('Retry-After') ?? 0),
  });
}

const ERROR_FIELD = /(error|reason)$/;
const ENCRYPTED_TEXT = /(\[encrypted:[\w-]{32,}\]\n\n)?\[encrypted:[\w-]{32,}[\]…]?/g;

/**
 * Shortens the ciphertext in errors, as `without_ciphertext` in tq/model/payloads.py does.
 * @param {string} json
 */
function parseJson(json) {
  if (!json.includes('[encrypted:')) return JSON.parse(json);
  return JSON.parse(json, (name, value) =>
    typeof value === 'string' && ERROR_FIELD.test(name)
      ? value.replace(ENCRYPTED_TEXT, '[encrypted]')
      : value,
  );
}

/** Whether the backend, or an older leader, lacks the feature. @param {unknown} error */
export function isUnsupported(error) {
  return error instanceof ApiError && error.status === 501;
}

/** For `catch`. @param {unknown} error */
export function nullIfUnsupported(error) {
  if (isUnsupported(error)) return null;
  throw error;
}

/** Whether the request was aborted by navigation. @param {unknown} error */
export function isAbort(error) {
  return error instanceof DOMException && error.name === 'AbortError';
}
