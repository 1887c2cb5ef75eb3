/** @file Draws a workflow: chains run left to right and groups top to bottom. Large groups start collapsed. */

import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { count, duration, escapeName, pluralize } from '../app/format.js';
import { badge } from '../components/badge.js';
import { taskLink, typeName } from './links.js';

/** @typedef {import('../app/types.js').View} View */
/** @typedef {import('../app/schemas.js').WorkflowNodeShown} WorkflowNode */
/** @typedef {{node: WorkflowNode, listed: Branch[], offset: number}} Branch `listed` starts at `offset` */
/** @typedef {Map<string, number>} Pages the offset of each node that the user has opened or paged */

const PAGE_MEMBERS = 20;
const EXPANDED_MEMBERS_MAX = 8;
/** Each open page is one more request per refresh. */
const OPEN_PAGES_MAX = 8;

/**
 * Load the tree below a task, with the open pages in place.
 * @param {string} id
 * @param {Pages} pages
 * @param {AbortSignal} signal
 * @returns {Promise<Branch>}
 */
export async function loadTree(id, pages, signal) {
  const ids = [...new Set([id, ...pages.keys()])];
  const roots = await Promise.all(
    ids.map(async (each) => {
      const offset = pages.get(each) ?? 0;
      return nest(await calls.workflow(each, { offset, members: PAGE_MEMBERS }, signal), offset);
    }),
  );
  /** @type {(branch: Branch) => Branch} */
  const withPages = (branch) => {
    const found = roots[ids.indexOf(branch.node.task_id)] ?? branch;
    return { ...found, listed: found.listed.map(withPages) };
  };
  return withPages(/** @type {Branch} */ (roots[0]));
}

/** @param {WorkflowNode[]} nodes depth first @param {number} offset */
function nest(nodes, offset) {
  /** @type {Branch[]} */
  const path = [];
  for (const node of nodes) {
    const branch = { node, listed: [], offset: node.depth === 0 ? offset : 0 };
    path[node.depth] = branch;
    path[node.depth - 1]?.listed.push(branch);
  }
  return /** @type {Branch} */ (path[0]);
}

/** @param {View} view @param {Branch} root @param {Pages} pages */
export function workflowGraph(view, root, pages) {
  /** @type {(id: string, offset: number|null) => void} */
  const turn = (id, offset) => {
    pages.delete(id);
    if (offset !== null) pages.set(id, offset);
    for (const oldest of [...pages.keys()].slice(0, -OPEN_PAGES_MAX)) pages.delete(oldest);
    void view.reload();
  };
  return h(
    'section',
    { 'aria-labelledby': 'workflow-title', key: 'workflow' },
    h('h2', { id: 'workflow-title' }, root.node.role === 'task' ? 'Children' : 'Workflow'),
    h(
      'div',
      { class: 'graph', 'data-test': 'graph', role: 'group', 'aria-label': 'Graph', tabindex: '0' },
      draw(root, { pages, turn }),
    ),
  );
}

/** @typedef {{pages: Pages, turn: (id: string, offset: number|null) => void}} Paging */

/** @param {Branch} branch @param {Paging} paging @returns {HTMLElement} */
function draw(branch, paging) {
  const { node } = branch;
  const isCollapsible = node.role !== 'chain' && node.members > EXPANDED_MEMBERS_MAX;
  const isCollapsed = isCollapsible && !paging.pages.has(node.task_id);
  const listed = isCollapsed ? [] : branch.listed;
  return h(
    'div',
    { class: 'node', 'data-role': node.role, 'data-kind': node.status, 'data-id': node.task_id },
    heading(node),
    node.role === 'task' ? null : progress(node),
    node.failed_task_id === null || listed.length === node.members
      ? null
      : h('p', { class: 'bad-text', 'data-test': 'failed' }, 'Failed: ', taskLink(node.failed_task_id)),
    listed.length === 0
      ? null
      : h(
          node.role === 'chain' ? 'ol' : 'ul',
          { class: node.role === 'chain' ? 'in-order' : 'in-parallel' },
          listed.map((member) => h('li', { key: member.node.task_id }, draw(member, paging))),
        ),
    isCollapsible || listed.length < node.members ? pager(branch, paging, isCollapsible) : null,
  );
}

/** @param {WorkflowNode} node */
function heading(node) {
  const name = node.role === 'task' ? typeName(node.task_type) : node.role;
  // A chain or group is blocked for as long as it runs, so its progress says more.
  const hasBadge = node.role === 'task' || node.status !== 'blocked';
  const link = taskLink(node.task_id);
  link.className = 'node-name';
  link.replaceChildren(node.step_name === null ? '' : `${escapeName(node.step_name)}: `, name);
  return h(
    'div',
    { class: 'node-head', title: node.state_reason },
    link,
    h(
      'span',
      { class: 'node-status' },
      hasBadge ? badge(node.status) : null,
      h('span', { class: 'faint' }, detail(node)),
    ),
  );
}

/** @param {WorkflowNode} node */
function detail(node) {
  if (node.role !== 'task') return `${count(node.done)} of ${count(node.total)} done`;
  if (node.steps > 0) return pluralize(node.steps, 'step');
  if (node.started_at === null || node.ended_at === null) return '';
  return duration(Date.parse(node.ended_at) - Date.parse(node.started_at));
}

/** @param {WorkflowNode} node */
function progress({ done, total }) {
  return done < total ? h('progress', { max: total, value: done, 'aria-label': 'Completed tasks' }) : null;
}

/** @param {Branch} branch @param {Paging} paging @param {boolean} isCollapsible */
function pager({ node, listed, offset }, { pages, turn }, isCollapsible) {
  /** @type {(label: string, to: number|null, disabled?: boolean) => HTMLElement} */
  const button = (label, to, disabled = false) =>
    h('button', { type: 'button', class: 'small', disabled, onclick: () => turn(node.task_id, to) }, label);
  if (!pages.has(node.task_id) && (isCollapsible || listed.length === 0))
    return h('div', { class: 'pager' }, button(`Show ${pluralize(node.members, 'member')}`, 0));
  const end = offset + listed.length;
  return h(
    'div',
    { class: 'pager' },
    isCollapsible ? button('Collapse', null) : null,
    button('Previous', Math.max(0, offset - PAGE_MEMBERS), offset === 0),
    button('Next', end, end >= node.members),
    h('span', { class: 'faint' }, `${count(offset + 1)}–${count(end)} of ${count(node.members)}`),
  );
}
