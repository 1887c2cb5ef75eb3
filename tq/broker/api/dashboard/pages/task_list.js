/**
 * @file Loads and sorts the task list. The broker orders by creation only, which keeps the cost of a page
 * constant. Other orders are sorted here: across all matches if there are few enough, otherwise within the
 * page.
 */

import * as calls from '../app/calls.js';
import { count, duration } from '../app/format.js';
import { orderOf, ordersOf, sorted } from '../components/table.js';
import { runMs } from './task_table.js';

/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('../app/types.js').TaskFilter} TaskFilter */
/** @typedef {import('../components/table.js').Order} Order */

const PAGE_TASKS = 50;
/** The most tasks that one request returns, and so the most that can be sorted here. */
const SORTED_MAX = 1_000;
/** Prefix of client-side cursors; the broker's are numeric. */
const FROM = 'from-';
/** Requests to fill a page when a filter examines only some of the tasks in each. */
const REQUESTS_MAX = 10;
const REFRESH_MS = 2_000;
/** Refresh interval of a fully sorted list, which costs as much as 20 pages. */
const SORTED_REFRESH_MS = 15_000;

/** Accessor for each sort key. */
const ORDERS = /** @type {Record<string, (task: Task) => string|number>} */ ({
  type: (task) => task.task_type,
  queue: (task) => task.queue,
  status: (task) => task.status,
  priority: (task) => task.priority,
  duration: (task) => runMs(task) ?? -1,
  updated: (task) => task.updated_at,
  worker: (task) => task.worker_id ?? '',
});

/**
 * @typedef {object} Rows One page of the list. sortScope: the rows that the order covers.
 * @property {Task[]} tasks
 * @property {number} total how many match
 * @property {boolean} isPartial more tasks than `total` may match
 * @property {number} [unreadable] tasks left out because their arguments cannot be read
 * @property {string|null} next the cursor of the page after it
 * @property {'broker'|'all'|'page'} sortScope
 */

/** Valid values of the `sort` parameter. */
export const SORTS = ordersOf({ created: null, ...ORDERS });

/** @param {URLSearchParams} query @returns {Order} */
export function taskOrder(query) {
  const order = orderOf(query.get('sort'), '-created');
  return Object.hasOwn(ORDERS, order.by)
    ? order
    : { by: 'created', isDown: order.isDown || order.by !== 'created' };
}

/**
 * @param {URLSearchParams} query
 * @param {TaskFilter} filter
 * @param {AbortSignal} signal
 * @returns {Promise<Rows>}
 */
export async function readRows(query, filter, signal) {
  const order = taskOrder(query);
  const cursor = query.get('cursor') ?? '';
  const isOwn = cursor.startsWith(FROM);
  const isByCreation = order.by === 'created';
  const found = await fillPage(
    {
      ...filter,
      order: isByCreation && !order.isDown ? 'oldest' : '',
      cursor: isOwn ? '' : cursor,
    },
    signal,
  );
  const isPartial = found.total_is_partial ?? false;
  if (isByCreation) return { ...found, isPartial, next: found.next_cursor, sortScope: 'broker' };
  if (found.total > SORTED_MAX || isPartial) {
    return {
      ...found,
      isPartial,
      tasks: sorted(found.tasks, order, ORDERS),
      next: found.next_cursor,
      sortScope: 'page',
    };
  }
  const isWhole = found.tasks.length === found.total;
  const all = isWhole ? found : await calls.tasksWithArguments({ ...filter, limit: SORTED_MAX }, signal);
  return pageOf(all, order, isOwn ? Number(cursor.slice(FROM.length)) || 0 : 0);
}

/** @param {TaskFilter & {order: string, cursor: string}} query @param {AbortSignal} signal */
async function fillPage(query, signal) {
  const page = await calls.tasksWithArguments({ ...query, limit: PAGE_TASKS }, signal);
  for (let requests = 1; requests < REQUESTS_MAX; requests += 1) {
    const limit = PAGE_TASKS - page.tasks.length;
    if (limit === 0 || page.next_cursor === null || !page.total_is_partial) break;
    const more = await calls.tasksWithArguments({ ...query, limit, cursor: page.next_cursor }, signal);
    page.tasks.push(...more.tasks);
    page.total += more.total;
    page.unreadable = (page.unreadable ?? 0) + (more.unreadable ?? 0);
    page.next_cursor = more.next_cursor;
    page.total_is_partial = query.cursor !== '' || more.next_cursor !== null;
  }
  return page;
}

/**
 * @param {import('../app/schemas.js').TaskList} all
 * @param {Order} order
 * @param {number} from
 * @returns {Rows}
 */
function pageOf(all, order, from) {
  const tasks = sorted(all.tasks, order, ORDERS);
  const end = from + PAGE_TASKS;
  return {
    tasks: tasks.slice(from, end),
    total: all.total,
    isPartial: false,
    next: end < tasks.length ? `${FROM}${end}` : null,
    sortScope: 'all',
  };
}

/**
 * A note on the scope of the sort order, if one is needed.
 * @param {Rows} rows
 * @param {Order} order
 * @returns {string|null}
 */
export function sortNote(rows, order) {
  if (refreshMs(rows) === SORTED_REFRESH_MS)
    return `All ${count(rows.total)} sorted by ${order.by}; refreshed every ${duration(SORTED_REFRESH_MS)} while they change.`;
  if (rows.sortScope !== 'page') return null;
  if (rows.isPartial) return `Sorted by ${order.by} within this page.`;
  return `Sorted by ${order.by} within this page: more than ${count(SORTED_MAX)} tasks match. Narrow the filter to sort all of them.`;
}

/** The refresh interval. @param {Rows|null} rows */
export function refreshMs(rows) {
  return rows?.sortScope === 'all' && rows.total > PAGE_TASKS ? SORTED_REFRESH_MS : REFRESH_MS;
}
