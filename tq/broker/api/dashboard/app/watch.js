/**
 * @file Polls the node's health, which is available even when there is no leader and the event stream is
 * silent.
 */

import * as calls from './calls.js';

const REFRESH_MS = 2_000;

/** Whether the node responds and reports no leader. @param {import('./types.js').Shared} shared */
export function lacksLeader({ health }) {
  return health !== null && health.leader === null;
}

/** A string that changes when the displayed health does. @param {import('./types.js').Shared} shared */
export function healthKey({ health }) {
  return health === null ? '' : `${health.status} ${health.leader} ${health.problems.join()}`;
}

/**
 * A string that changes when any task changes status.
 * @param {import('./types.js').Shared} shared
 */
export function statsKey({ stats }) {
  if (stats === null) return '';
  const counts = Object.entries(stats).filter(([name]) => name.endsWith('_count'));
  const paused = stats.queues.filter((queue) => queue.paused).map((queue) => queue.queue);
  const { submitted, completed, failed } = stats.minute ?? {};
  return JSON.stringify([counts, paused, submitted, completed, failed]);
}

/** Keep the store's `health` current. @param {import('./live.js').SharedStore} store */
export async function watchHealth(store) {
  setTimeout(() => void watchHealth(store), REFRESH_MS);
  if (document.hidden) return;
  const health = await calls.health(AbortSignal.timeout(REFRESH_MS)).catch(() => null);
  const before = store.value;
  // There are no events without a leader, so this drives the refreshes.
  const isDegraded = health !== null && health.status !== 'healthy';
  if (isDegraded || healthKey(before) !== healthKey({ ...before, health }))
    store.set({ health, tick: before.tick + (isDegraded ? 1 : 0) });
}
