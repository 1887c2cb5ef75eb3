/**
 * @file The event stream: a reconnecting WebSocket with a polling fallback.
 *
 * - `live`: events arrive. The broker sends stats every second, so silence means a dead connection.
 * - `polling`: the socket is down and stats are polled.
 * - `stale`: polling fails too; the page shows the age of its data.
 *
 * Reconnects use exponential backoff with jitter. A hidden tab disconnects after a minute.
 */

import { ApiError } from './api.js';
import * as calls from './calls.js';
import { syncClock } from './clock.js';
import { withPrefix } from './prefix.js';
import { isSignedIn, key } from './session.js';

const EVENTS = '/api/v1/events';
const SILENCE_MS_MAX = 6_000;
const RETRY_MS_MIN = 500;
const RETRY_MS_MAX = 15_000;
const POLL_MS = 4_000;
const FIRST_POLL_MS = 2_000;
const HIDDEN_MS_MAX = 60_000;
const KEY_REVOKED = 4001;

/** @typedef {import('./types.js').Stats} Stats */
/** @typedef {import('./types.js').Shared} Shared */
/** @typedef {import('./store.js').Store<Shared>} SharedStore */

/**
 * Open an event socket. Browsers cannot set its headers, so the API key is sent as a subprotocol.
 * @param {string} search query string with the filter; see `docs/reference/rest.md`
 */
export function eventSocket(search) {
  const url = new URL(withPrefix(EVENTS) + search, location.href);
  url.protocol = url.protocol.replace('http', 'ws');
  const token = btoa(String.fromCharCode(...new TextEncoder().encode(key())));
  const offered = token.replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
  return new WebSocket(url, key() === '' ? ['tq.events'] : ['tq.events', `tq.bearer.${offered}`]);
}

export class Live {
  /** @param {SharedStore} store */
  constructor(store) {
    this.store = store;
    /** @type {WebSocket|null} */
    this.socket = null;
    this.failures = 0;
    this.retryTimer = 0;
    this.silenceTimer = 0;
    this.pollTimer = 0;
    this.hiddenTimer = 0;
    document.addEventListener('visibilitychange', () => this.visibilityChanged());
    window.addEventListener('online', () => this.isOn && this.connect());
  }

  /** False until the first `connect`, which needs a key with read permission. */
  get isOn() {
    return this.store.value.live !== 'off';
  }

  /** Connect now, skipping any backoff. */
  connect() {
    this.close();
    clearTimeout(this.retryTimer);
    if (this.store.value.live === 'off') {
      this.store.set({ live: 'connecting' });
      // The StackDuck backend accepts the socket, but sends no stats.
      this.pollTimer = setTimeout(() => void this.poll(), FIRST_POLL_MS);
    }
    const socket = eventSocket('?types=stats,worker_update');
    this.socket = socket;
    this.expectMessage();
    socket.onmessage = (message) => this.onEvent(JSON.parse(message.data));
    socket.onclose = ({ code }) => {
      // The rules changed, and with them perhaps the user's permissions and namespace.
      if (code === KEY_REVOKED && isSignedIn())
        calls.me().then(
          (me) => this.store.set({ me }),
          () => location.reload(),
        );
      this.onDisconnect();
    };
  }

  /** Close the socket without reconnecting. */
  close() {
    clearTimeout(this.silenceTimer);
    if (this.socket === null) return;
    this.socket.onclose = null;
    this.socket.onmessage = null;
    this.socket.close();
    this.socket = null;
  }

  /** @param {any} event */
  onEvent(event) {
    this.expectMessage();
    this.failures = 0;
    this.stopPolling();
    // Automatic concurrency can resize every worker several times a second. The next stats event redraws.
    if (event.change === 'capacity') return;
    if (event.type === 'stats') syncClock(event.at);
    this.publish('live', event.type === 'stats' ? { stats: event } : {});
  }

  /**
   * Publish fresh data to the store.
   * @param {import('./types.js').LiveState} live
   * @param {Partial<Shared>} changes
   */
  publish(live, changes) {
    this.store.set({ ...changes, live, staleSinceMs: null, tick: this.store.value.tick + 1 });
  }

  onDisconnect() {
    this.socket = null;
    clearTimeout(this.silenceTimer);
    this.failures += 1;
    const backoffMs = Math.min(RETRY_MS_MAX, RETRY_MS_MIN * 2 ** Math.min(this.failures, 10));
    clearTimeout(this.retryTimer);
    this.retryTimer = setTimeout(() => this.connect(), backoffMs * (0.5 + Math.random() / 2));
    if (this.pollTimer === 0) {
      this.markStale();
      void this.poll();
    }
  }

  markStale() {
    if (this.store.value.live !== 'stale') this.store.set({ live: 'stale', staleSinceMs: Date.now() });
  }

  /** Poll for stats until the socket is back. */
  async poll() {
    this.pollTimer = setTimeout(() => void this.poll(), POLL_MS);
    try {
      const stats = await calls.stats(AbortSignal.timeout(POLL_MS));
      if (this.pollTimer === 0) return;
      const isBack = this.store.value.live === 'stale';
      this.publish('polling', { stats });
      // The broker is reachable again, so reconnect without waiting for the backoff.
      if (isBack) this.connect();
    } catch (error) {
      if (this.pollTimer === 0) return;
      if (error instanceof ApiError && error.code === 'NAMESPACE_NOT_FOUND') this.giveUp(error.message);
      // A 403 means that the broker is reachable, so the page is not stale.
      else if (error instanceof ApiError && error.status === 403) this.store.set({ live: 'polling' });
      else this.markStale();
    }
  }

  /** The namespace was deleted. One that reuses its name needs a reload. @param {string} reason */
  giveUp(reason) {
    this.close();
    this.stopPolling();
    clearTimeout(this.retryTimer);
    this.store.set({ live: 'off', stats: null, unreachable: reason });
  }

  stopPolling() {
    clearTimeout(this.pollTimer);
    this.pollTimer = 0;
  }

  expectMessage() {
    clearTimeout(this.silenceTimer);
    this.silenceTimer = setTimeout(() => {
      this.close();
      this.onDisconnect();
    }, SILENCE_MS_MAX);
  }

  visibilityChanged() {
    clearTimeout(this.hiddenTimer);
    if (!this.isOn) return;
    if (!document.hidden) {
      if (this.socket === null) this.connect();
      return;
    }
    this.hiddenTimer = setTimeout(() => {
      this.close();
      this.stopPolling();
      clearTimeout(this.retryTimer);
      this.markStale();
    }, HIDDEN_MS_MAX);
  }
}
