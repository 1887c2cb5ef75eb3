/** @file Health summary: one status line, then problems and warnings. */

import { h } from '../app/dom.js';
import { duration, pluralize, escapeName, rootCauses } from '../app/format.js';
import { icon } from '../components/icon.js';
import { releaseWarnings } from './releases.js';
import { heldWorker } from './held_worker.js';
import { slotsAdvice } from './slots_advice.js';
import { unserved } from './unserved.js';

/** @typedef {import('../app/schemas.js').ClusterShown} Cluster */
/** @typedef {import('../app/schemas.js').HealthShown} Health */
/** @typedef {import('../app/types.js').Stats} Stats */
/** @typedef {import('../app/schemas.js').WorkerShown} Worker */
/** @typedef {import('../app/schemas.js').ReleaseList} Releases */

const OLD_MS = 60_000;
const LINES_MAX = 8;
/** How the broker's problem begins if one tenant has filled it. */
const TENANT_PROBLEM = 'sends are refused: ';

/**
 * @param {{health: Health, cluster: Cluster, workers: Worker[]|null, releases: Releases|null}} data null = unknown
 * @param {Stats|null} stats null = unknown
 * @param {boolean} isSilent the node stopped responding, so `health` is stale
 */
export function healthLines({ health, cluster, workers, releases }, stats, isSilent) {
  const unreachable = cluster.members.filter((member) => member.role === 'unreachable');
  const problems = [
    ...health.problems.filter(
      (text) => !unreachable.some((member) => text.startsWith(`node ${member.node_id} is unreachable`)),
    ),
    ...unreachable.map((member) => `Node ${member.node_id} is unreachable.`),
  ];
  const stops = [...problems, ...drainedQueues(workers ?? [])];
  const errors = [...stops.map(withRemedy), ...releaseWarnings(releases)].map((content) =>
    h('li', { class: 'bad' }, icon('alert'), h('span', null, content)),
  );
  const warningContents = stats === null || workers === null ? [] : warningsFor(stats, workers.length);
  const warnings = warningContents.map((content) => h('li', null, icon('info'), h('span', null, content)));
  const lines = [...errors, ...warnings];
  const isHealthy = !isSilent && health.status === 'healthy' && unreachable.length === 0;
  // The status is the broker's, and must not read as a verdict on the problems below it.
  const healthy =
    lines.length === 0 ? 'Healthy' : stops.length === 0 ? 'Healthy broker' : 'Serving, with problems';
  return h(
    'section',
    {
      class: `health ${isHealthy ? 'well' : 'ill'}`,
      'aria-label': 'Health',
      'data-test': 'health',
      key: 'health',
    },
    h(
      'p',
      { class: 'sentence' },
      h('i', { 'aria-hidden': 'true' }),
      h('strong', null, isSilent ? 'Unknown' : isHealthy ? healthy : 'Degraded'),
      ' ',
      isSilent ? 'The node is not responding. Last known state: ' : null,
      sentence(health, cluster, workers),
    ),
    lines.length === 0
      ? null
      : h(
          'ul',
          null,
          lines.slice(0, LINES_MAX),
          lines.length > LINES_MAX ? h('li', null, `and ${lines.length - LINES_MAX} more`) : null,
        ),
  );
}

/** @param {Health} health @param {Cluster} cluster @param {Worker[]|null} workers */
function sentence(health, cluster, workers) {
  const { members } = cluster;
  const reached = members.filter((member) => member.role !== 'unreachable').length;
  const nodes = members.length <= 1 ? 'One node' : `${reached} of ${members.length} nodes`;
  if (health.leader === null) return `${nodes}, ${leaderless(cluster)}`;
  const leader = members.length <= 1 ? '' : `, led by ${health.leader}`;
  const durability =
    health.durability === 'strict'
      ? 'every acknowledged task is on disk'
      : `durability ${health.durability}: a power failure can lose acknowledged tasks`;
  return `${nodes}${leader}; ${durability}; ${served(workers)}.`;
}

/** @param {Worker[]|null} workers */
function served(workers) {
  if (workers === null) return 'workers unknown';
  const staying = workers.filter((worker) => worker.status !== 'draining');
  const slots = staying.reduce((sum, worker) => sum + worker.capacity, 0);
  const draining = staying.length === workers.length ? '' : ` (${workers.length - staying.length} draining)`;
  return workers.length === 0
    ? 'no workers'
    : `${pluralize(workers.length, 'worker')}${draining} with ${pluralize(slots, 'slot')}`;
}

/** Put a link in place of the command that a problem advises. @param {string} text */
function withRemedy(text) {
  if (!text.startsWith(TENANT_PROBLEM)) return text;
  return [text.replace(/; see `[^`]*`$/, '. '), link('/tasks?by=key', 'Count by key')];
}

/** A problem for each queue whose workers are all draining. @param {Worker[]} workers */
function drainedQueues(workers) {
  const queuesOf = (/** @type {boolean} */ isDraining) =>
    new Set(
      workers
        .filter((worker) => (worker.status === 'draining') === isDraining)
        .flatMap((worker) => worker.queues),
    );
  const staying = queuesOf(false);
  return [...queuesOf(true)]
    .filter((queue) => !staying.has(queue))
    .map(
      (queue) => `Every worker of queue ${escapeName(queue)} is draining, so none of its tasks can start.`,
    );
}

/** Explain the missing leader: no quorum, or an election in progress. @param {Cluster} cluster */
function leaderless({ members }) {
  const voters = members.filter((member) => member.role !== 'observer' && !member.is_joining);
  const reached = voters.filter((member) => member.role !== 'unreachable').length;
  const needed = Math.floor(voters.length / 2) + 1;
  const why = reached < needed ? `no quorum: ${needed} are needed` : 'election in progress';
  return `no leader (${why}). Tasks cannot be submitted or dispatched.`;
}

/**
 * Warnings that do not affect the health status.
 * @param {Stats} stats
 * @param {number} workers
 * @returns {import('../app/dom.js').Children[]}
 */
function warningsFor(stats, workers) {
  const waiting = stats.pending_count > 0;
  const left = workers === 0 ? null : unserved(stats.queues);
  const needingSlots = stats.workers_needing_slots ?? 0;
  return [
    ...(stats.held_workers ?? []).map(heldWorker),
    ...(waiting && workers === 0
      ? [
          `${pluralize(stats.pending_count, 'task is pending', 'tasks are pending')} and no worker is connected.`,
        ]
      : []),
    ...(stats.parked_count
      ? [
          [
            link('/parked', pluralize(stats.parked_count, 'parked task')),
            ", because of the workers' code or object store.",
          ],
        ]
      : []),
    ...(stats.exhausted_count
      ? [[link('/parked', pluralize(stats.exhausted_count, 'failed task')), ', parked until a retry.']]
      : []),
    ...closedKeys(stats),
    ...(left === null ? [] : [left]),
    ...(needingSlots > 0 ? [slotsAdvice(needingSlots, (text) => link('/workers', text))] : []),
    ...stats.queues
      .filter((queue) => queue.paused && queue.pending > 0)
      .map((queue) => [
        'Queue ',
        link('/queues', escapeName(queue.queue)),
        ` is paused${queue.paused_reason ? ` (${queue.paused_reason})` : ''}; ${pluralize(queue.pending, 'pending task')}.`,
      ]),
    ...(waiting && stats.oldest_pending_age_ms > OLD_MS
      ? [`The oldest pending task has waited for ${duration(stats.oldest_pending_age_ms)}.`]
      : []),
    ...(rootCauses(stats) > 0
      ? [[link('/dlq', pluralize(rootCauses(stats), 'dead letter')), ' to review.']]
      : []),
  ];
}

/** Tripped breakers and paused keys, which usually mean that an outside service is down. @param {Stats} stats */
function closedKeys({ broken_keys: broken = 0, paused_keys: paused = 0, closed_limits: limits = [] }) {
  const parts = [
    ...(broken > 0 ? [pluralize(broken, 'breaker has tripped', 'breakers have tripped')] : []),
    ...(paused > 0 ? [pluralize(paused, 'key is paused', 'keys are paused')] : []),
  ];
  if (parts.length === 0) return [];
  return [
    [
      link('/limits', parts.join(' and ')),
      `, holding back the tasks of ${limits.map(escapeName).join(', ')}.`,
    ],
  ];
}

/** @param {string} href @param {string} text */
function link(href, text) {
  return h('a', { href, 'data-link': true }, text);
}
