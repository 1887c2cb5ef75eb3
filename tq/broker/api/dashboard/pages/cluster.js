/** @file Cluster page: members, roles, replication lag and leadership transfer. */

import * as calls from '../app/calls.js';
import { nowMs } from '../app/clock.js';
import { h, s } from '../app/dom.js';
import { count, duration, pluralize } from '../app/format.js';
import { badge } from '../components/badge.js';
import { showDialog } from '../components/dialog.js';
import { notice } from '../components/notice.js';
import { dataTable } from '../components/table.js';
import { toast } from '../components/toast.js';

/** @typedef {import('../app/schemas.js').ClusterShown} Cluster */
/** @typedef {import('../app/schemas.js').MemberShown} Member */
/** @typedef {import('../app/types.js').View} View */
/** @typedef {{commit: number, apply: number}} Lag */
/** @typedef {{lags: Map<string, Lag[]>}} State samples since the page opened, oldest first */

const REFRESH_MS = 1_000;
const BACKOFF_MS_MAX = 4_000;
const POINTS_MAX = 60;
const WIDTH = 84;
const HEIGHT = 24;
/** Minimum sparkline scale, because a few entries are always in flight. */
const LAG_SCALE_MIN = 10;

/** @type {import('../app/types.js').Page<Cluster, State>} */
export const cluster = {
  name: 'cluster',
  heading: 'Cluster',
  parameters: {},
  title: () => 'Cluster',
  state: () => ({ lags: new Map() }),
  refreshMs: REFRESH_MS,
  needsNoLeader: true,
  // Keep refreshing when a node is slow: that is when this page matters.
  backoffMsMax: BACKOFF_MS_MAX,
  load: async ({ signal }, state) => {
    const info = await calls.cluster(signal);
    for (const member of info.members) remember(state, info, member);
    return info;
  },
  draw,
};

/** @param {State} state @param {Cluster} info @param {Member} member */
function remember(state, info, member) {
  const seen = state.lags.get(member.node_id) ?? [];
  state.lags.set(member.node_id, [...seen, lagOf(info, member)].slice(-POINTS_MAX));
}

/**
 * How many entries are not yet committed at, and applied by, a member.
 * @param {Cluster} info
 * @param {Member} member
 * @returns {Lag}
 */
function lagOf({ members }, member) {
  const front = Math.max(...members.filter((one) => !isUnreachable(one)).map((one) => one.commit_index));
  return { commit: Math.max(member.lag, 0), apply: Math.max(0, front - member.applied_index) };
}

/** @param {View} view @param {Cluster} info @param {State} state */
function draw(view, info, state) {
  const { members, leader } = info;
  const isStandalone = members.length <= 1;
  const version = Math.max(0, ...members.map((member) => member.cluster_version));
  const term = Math.max(0, ...members.map((member) => member.term));
  return [
    h(
      'header',
      { class: 'page-head', key: 'head' },
      h('h1', null, 'Cluster'),
      h(
        'p',
        { class: 'faint' },
        isStandalone
          ? 'single node'
          : `${pluralize(members.length, 'member')}, term ${count(term)}, ${leader === null ? 'no leader' : `led by ${leader}`}`,
        version > 0 ? `, cluster version ${version}` : null,
      ),
    ),
    remark(isStandalone, leader),
    dataTable({
      name: 'members',
      caption: 'Members of the cluster',
      id: (/** @type {Member} */ member) => member.node_id,
      rows: members,
      rowClass: (member) => (isUnreachable(member) ? 'away' : null),
      columns: columns(view, info, state),
    }),
  ];
}

/** @param {boolean} isStandalone @param {string|null} leader */
function remark(isStandalone, leader) {
  if (isStandalone) {
    return notice(
      'info',
      'alone',
      'This broker is not replicated. A three-node cluster survives the loss of one node; set ',
      h('code', null, 'raft.enabled'),
      ' to run one.',
    );
  }
  return leader === null
    ? notice(
        'bad',
        'leaderless',
        'There is no leader. Tasks cannot be submitted or dispatched without a quorum.',
      )
    : h('span', { key: 'led' });
}

/**
 * @param {View} view
 * @param {Cluster} info
 * @param {State} state
 * @returns {import('../components/table.js').Column<Member>[]}
 */
function columns(view, info, state) {
  const isStandalone = info.members.length <= 1;
  return [
    {
      title: 'Node',
      isHead: true,
      cell: (member) => [
        h('strong', null, member.node_id),
        member.is_self ? h('span', { class: 'faint' }, ' this node') : null,
      ],
    },
    {
      title: 'Role',
      cell: (member) => [
        badge(member.role),
        member.is_joining ? h('span', { class: 'faint' }, ' joining') : null,
      ],
    },
    {
      title: 'Address',
      minScreen: 'wide',
      cell: (member) => (member.address === '' ? '–' : h('code', null, member.address)),
    },
    { title: 'Term', number: true, cell: (member) => known(member, member.term) },
    {
      title: 'Committed',
      number: true,
      minScreen: 'wide',
      cell: (member) => known(member, member.commit_index),
    },
    {
      title: 'Applied',
      number: true,
      minScreen: 'wide',
      cell: (member) => known(member, member.applied_index),
    },
    { title: 'Commit lag', cell: (member) => lagSparkline(member, state, 'commit') },
    { title: 'Apply lag', cell: (member) => lagSparkline(member, state, 'apply') },
    { title: 'Version', minScreen: 'widest', cell: (member) => member.version || '–' },
    { title: 'Snapshot', number: true, minScreen: 'wide', cell: (member) => snapshot(member) },
    {
      title: 'Actions',
      isSticky: true,
      isHidden:
        isStandalone || !view.may('admin') || !['*', null].includes(view.shared.me?.key_namespace ?? null),
      cell: (member) => leadButton(view, info, member),
    },
  ];
}

/** @param {Member} member */
function isUnreachable(member) {
  return member.role === 'unreachable';
}

/** @param {Member} member @param {number} value */
function known(member, value) {
  return isUnreachable(member) ? h('span', { class: 'faint' }, 'unknown') : count(value);
}

/** @param {Member} member */
function snapshot({ snapshot_age_ms: age, role }) {
  if (role === 'unreachable') return h('span', { class: 'faint' }, 'unknown');
  if (age === null) return h('span', { class: 'faint' }, 'none');
  return h('span', { title: new Date(nowMs() - age).toLocaleString() }, `${duration(age)} old`);
}

/**
 * The current lag, with a sparkline of the last minute.
 * @param {Member} member
 * @param {State} state
 * @param {'commit'|'apply'} kind
 */
function lagSparkline(member, state, kind) {
  if (isUnreachable(member)) return h('span', { class: 'faint' }, 'unknown');
  const points = (state.lags.get(member.node_id) ?? []).map((lag) => lag[kind]);
  const now = points.at(-1) ?? 0;
  const top = Math.max(LAG_SCALE_MIN, ...points);
  const x = (/** @type {number} */ at) => WIDTH - ((points.length - 1 - at) / (POINTS_MAX - 1)) * WIDTH;
  const line = points
    .map((value, at) => `${x(at).toFixed(1)},${(HEIGHT - 1 - (value / top) * (HEIGHT - 2)).toFixed(1)}`)
    .join(' ');
  return h(
    'span',
    { class: 'lag' },
    s(
      'svg',
      {
        viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
        role: 'img',
        'aria-label': `${kind} lag over the last minute, peak ${count(Math.max(0, ...points))} entries`,
      },
      s('polyline', { points: line }),
    ),
    h('span', { 'data-test': `${kind}-lag` }, count(now)),
  );
}

/**
 * Offered only while there is a leader, for reachable voters.
 * @param {View} view
 * @param {Cluster} info
 * @param {Member} member
 */
function leadButton(view, info, member) {
  const isLeader = member.role === 'leader';
  const cannotLead = isUnreachable(member) || member.is_joining || member.role === 'observer';
  if (info.leader === null || (!isLeader && cannotLead)) return h('span', { class: 'faint' }, '–');
  const text = isLeader ? 'Leader' : 'Make leader';
  return h(
    'button',
    {
      type: 'button',
      class: 'small',
      disabled: isLeader,
      'data-test': 'transfer',
      onclick: () => void transfer(view, member),
    },
    text,
  );
}

/** @param {View} view @param {Member} member */
async function transfer(view, { node_id: node }) {
  const values = await showDialog({
    title: `Make ${node} the leader?`,
    confirm: 'Transfer leadership',
    body: h(
      'p',
      null,
      'Leadership moves once that node has caught up. Clients and workers reconnect automatically. ',
      'Writes pause briefly, and nothing is lost.',
    ),
    act: async () => void (await calls.transfer(node)),
  });
  if (values === null) return;
  toast(`${node} is now the leader`);
  void view.reload();
}
