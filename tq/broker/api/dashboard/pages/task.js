/** @file Task page: status, arguments, result, timeline, steps, workflow and actions. */

import { ApiError } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { escapeName, truncate } from '../app/format.js';
import { eventSocket } from '../app/live.js';
import { fullTaskBadge, isExhausted, isParked } from '../components/badge.js';
import { icon } from '../components/icon.js';
import { emptyState } from '../components/notice.js';
import { fromBase64, payloadView, SMALL_BYTES } from '../components/payload.js';
import { toastError } from '../components/toast.js';
import { taskLink, withLinks } from './links.js';
import {
  ENDED,
  canCancel,
  cancel,
  cancelWorkflow,
  canReplay,
  canRetry,
  canRunNow,
  canSetPriority,
  clone,
  replay,
  restart,
  restartWorkflow,
  resume,
  retry,
  runNow,
  sendSignal,
  setPriority,
  closeObsoleteDialog,
} from './task_actions.js';
import { conversationSection, loadWholeMessages } from './task_conversation.js';
import { facts } from './task_facts.js';
import { followOutput, newOutput, outputSection } from './task_output.js';
import { loadPublished, publishedSection } from './task_published.js';
import { stackSection, stackState } from './task_stack.js';
import { answerStepTest, stepsSection } from './task_steps.js';
import { timeline } from './task_timeline.js';
import { loadTree, workflowGraph } from './workflow_graph.js';

/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('../app/types.js').View} View */
/** @typedef {{data: Uint8Array|null, choice: {form: import('../components/payload.js').Form|null}}} Part */
/** @typedef {import('./workflow_graph.js').Branch} Branch */
/**
 * @typedef {{found: Task, tree: Branch|null, steps: import('../app/schemas.js').StepList|null,
 *   events: import('../app/schemas.js').TimelineShown|null,
 *   published: import('./task_published.js').Value[]}} Loaded
 */
/**
 * @typedef {{payload: Part, result: Part, isEnded: boolean, socket: WebSocket|null, hasWorkflows: boolean,
 *   graph: import('./workflow_graph.js').Choices, stepOffsets: number[], hasTimelines: boolean,
 *   unfolded: Set<string>, named: Task['named_arguments'], payloadStatus: string, resultError?: string|undefined,
 *   output: import('./task_output.js').Output, messages: import('./task_conversation.js').WholeMessages,
 *   stack: import('./task_stack.js').StackState} &
 *   import('./task_actions.js').DialogState} State
 */

const REFRESH_MS = 2_000;
const CALL_CHARS_MAX = 300;
/** First bytes of a call to a Python task, whose result is msgpack: a msgpack pair, `[` or `{`. */
const CALL_STARTS = [0x92, 0x5b, 0x7b];

/** @type {import('../app/types.js').Page<Loaded|null, State>} */
export const task = {
  name: 'task',
  heading: 'Task',
  parameters: {},
  title: ({ params }) => `Task ${params[0]?.slice(0, 8)}`,
  state: () => ({
    payload: part(),
    result: part(),
    isEnded: false,
    socket: null,
    dialog: null,
    hasWorkflows: true,
    graph: { pages: new Map(), isFiltered: false, calls: new Map() },
    stepOffsets: [],
    hasTimelines: true,
    unfolded: new Set(),
    named: undefined,
    payloadStatus: '',
    output: newOutput(),
    messages: new Map(),
    stack: stackState(),
  }),
  refreshMs: REFRESH_MS,
  load,
  draw,
  open: (_view, state) => () => state.socket?.close(),
};

/** @returns {Part} */
const part = () => ({ data: null, choice: { form: null } });

/** @param {View} view */
const idOf = (view) => view.route.params[0] ?? '';

/** Whether it is a chain or group. @param {Branch|null} tree */
const isComposite = (tree) => tree !== null && tree.node.role !== 'task';

/**
 * Subscribe to an unfinished task's updates, which the shared stream omits. A closed socket is reopened on
 * the next load.
 * @param {View} view
 * @param {State} state
 */
function listen(view, state) {
  const isOpen = state.socket !== null && state.socket.readyState <= WebSocket.OPEN;
  if (isOpen || state.isEnded || view.signal.aborted) return;
  state.socket = eventSocket(`?types=task_update&task_ids=${encodeURIComponent(idOf(view))}`);
  state.socket.onmessage = () => void view.reload();
}

/** @param {View} view @param {State} state */
async function load(view, state) {
  const found = await calls.task(idOf(view), {}, view.signal).catch((error) => {
    if (error instanceof ApiError && (error.status === 404 || error.status === 400)) return null;
    throw error;
  });
  if (found === null) return null;
  closeObsoleteDialog(state, found);
  const isEnded = ENDED.has(found.status);
  if (state.isEnded && !isEnded) state.result.data = null;
  state.isEnded = isEnded;
  listen(view, state);
  const payloadBytes = found.payload_bytes ?? 0;
  // A member's payload grows when it receives the previous result.
  if (state.payload.data?.length !== payloadBytes) state.payload.data = null;
  // A worker may have declared the parameter names since the payload was read.
  const mayHaveNames = !state.named && state.payloadStatus !== found.status;
  state.payloadStatus = found.status;
  const wantsPayload =
    (state.payload.data === null || mayHaveNames) && payloadBytes > 0 && payloadBytes <= SMALL_BYTES;
  const resultBytes = found.result_bytes ?? 0;
  const wantsResult = state.result.data === null && resultBytes > 0 && resultBytes <= SMALL_BYTES;
  if (wantsPayload || wantsResult)
    await fetchParts(view, state, { with_payload: wantsPayload, with_result: wantsResult });
  const [workflow, events] = await Promise.all([loadWorkflow(view, state), loadTimeline(view, state)]);
  const isTask = workflow.tree?.node.role === 'task';
  const published = isTask ? await loadPublished(idOf(view), view.signal) : [];
  if (isTask) void followOutput(view, found, state.output);
  return { found, events, published, ...workflow };
}

/** @param {View} view @param {State} state */
async function loadTimeline(view, state) {
  try {
    return state.hasTimelines ? await calls.timeline(idOf(view), view.signal) : null;
  } catch (error) {
    if (!(error instanceof ApiError) || ![404, 501].includes(error.status)) throw error;
    state.hasTimelines = error.status !== 501;
    return null;
  }
}

/** @param {View} view @param {State} state */
async function loadWorkflow(view, state) {
  try {
    const tree = state.hasWorkflows ? await loadTree(idOf(view), state.graph, view.signal) : null;
    const offset = state.stepOffsets.at(-1) ?? 0;
    const steps = tree?.node.steps ? await calls.steps(idOf(view), { offset }, view.signal) : null;
    if (steps !== null) await loadWholeMessages(idOf(view), steps, offset, state.messages, view.signal);
    return { tree, steps };
  } catch (error) {
    // 501: the backend has no workflows. 404: the task has just been deleted.
    if (!(error instanceof ApiError) || ![404, 501].includes(error.status)) throw error;
    state.hasWorkflows = error.status !== 501;
    return { tree: null, steps: null };
  }
}

/** @param {View} view @param {State} state @param {{with_payload?: boolean, with_result?: boolean}} parts */
async function fetchParts(view, state, parts) {
  const found = await calls.task(idOf(view), parts, view.signal);
  if (parts.with_payload && found.payload !== null) state.payload.data = fromBase64(found.payload);
  if (parts.with_payload) state.named = found.named_arguments;
  if (parts.with_result) state.resultError = found.result_error;
  if (parts.with_result && found.result !== null) state.result.data = fromBase64(found.result);
}

/** @param {View} view @param {Loaded|null} loaded @param {State} state */
function draw(view, loaded, state) {
  if (loaded === null) {
    return [
      h('h1', null, 'No such task'),
      emptyState(
        `There is no task ${idOf(view)}`,
        'It was never submitted, or it has been deleted. ',
        h('a', { href: '/tasks', 'data-link': true }, 'All tasks'),
      ),
    ];
  }
  const { found, tree, steps, events } = loaded;
  const isAnswerStep = answerStepTest(steps);
  const shown = events && { ...events, events: events.events.filter((event) => !isAnswerStep(event.name)) };
  const details = parts(view, loaded, state);
  return [
    head(view, loaded, state),
    reason(loaded, state.output.progress),
    ...conversationSection(view, steps, state.stepOffsets, state.messages),
    ...[outputSection(state.output)].filter((node) => node !== null),
    ...stackSection(view, found, state.stack),
    ...(isComposite(tree) ? [] : [timeline(found, shown, state.unfolded, view.redraw)]),
    ...(tree === null || tree.node.members === 0 ? [] : [workflowGraph(view, tree, state.graph)]),
    h(
      'div',
      { class: 'columns', key: 'columns' },
      h(
        'div',
        null,
        publishedSection(loaded.published),
        details,
        steps && stepsSection(view, found.status, steps, state.stepOffsets),
      ),
      facts(found, tree?.node),
    ),
  ];
}

/** @param {View} view @param {Loaded} loaded @param {State} state */
function head(view, loaded, state) {
  const { found } = loaded;
  const named = (state.named ?? []).map(({ name, text }) => `${name}=${text}`);
  const call = truncate(named.join(', '), CALL_CHARS_MAX);
  return h(
    'header',
    { class: 'page-head', key: 'head' },
    h(
      'div',
      { class: 'titles' },
      h('h1', { title: escapeName(found.task_type) }, escapeName(found.task_type)),
      fullTaskBadge(found),
      h('p', { class: 'faint' }, h('code', { 'data-test': 'task-id' }, found.task_id)),
      call === '' ? null : h('p', { class: 'arguments', title: call, 'data-test': 'call' }, call),
    ),
    actions(view, loaded, state),
  );
}

/** @param {View} view @param {Loaded} loaded @param {State} state */
function actions(view, { found, tree, steps }, state) {
  const { status } = found;
  /** @type {(test: string, style: string|null, action: typeof runNow, ...label: (string|Node)[]) => Node} */
  const button = (test, style, action, ...label) => {
    const onclick = () => void action(view, found, state);
    return h('button', { type: 'button', class: style, 'data-test': test, onclick }, label);
  };
  const maySubmit = view.may('submit_tasks');
  const offersCancel = canCancel(status) && view.may('cancel_tasks');
  const offersRetry = canRetry(status) && maySubmit;
  if (isComposite(tree)) {
    return [
      offersCancel && button('cancel', 'danger-quiet', cancelWorkflow, 'Cancel'),
      offersRetry && button('restart', null, restartWorkflow, 'Restart'),
      offersRetry && button('resume', 'primary', resume, icon('retry'), 'Resume'),
    ];
  }
  const awaited = (steps?.steps ?? []).filter((step) => step.kind === 'signal' && step.status === 'waiting');
  const names = awaited.flatMap((step) => (step.signals.length > 0 ? step.signals : [step.name]));
  const isWaiting = steps?.steps.some((step) => step.kind !== 'compensation' && step.status === 'waiting');
  const isCompensated = steps?.steps.some((step) => step.kind === 'compensation') ?? false;
  return [
    maySubmit &&
      steps !== null &&
      !ENDED.has(status) &&
      button(
        'signal',
        names.length > 0 ? 'primary' : null,
        () => sendSignal(view, found, state, names),
        'Send signal',
      ),
    maySubmit &&
      canRunNow(status) &&
      !isParked(found) &&
      names.length === 0 &&
      button('run-now', null, runNow, 'Run now'),
    maySubmit &&
      canReplay(status) &&
      !isExhausted(found) &&
      (isParked(found) || isWaiting) &&
      button('replay', null, replay, 'Replay now'),
    maySubmit && canSetPriority(status) && button('set-priority', null, setPriority, 'Change priority'),
    offersCancel &&
      button('cancel', 'danger-quiet', () => cancel(view, found, state, steps !== null), 'Cancel'),
    maySubmit && isExhausted(found) && button('retry', 'primary', retry, icon('retry'), 'Retry'),
    offersRetry && steps !== null && button('restart', isCompensated ? 'primary' : null, restart, 'Restart'),
    offersRetry && !isCompensated && button('retry', 'primary', retry, icon('retry'), 'Retry'),
    maySubmit && button('clone', null, () => clone(found), 'Clone'),
  ];
}

/** @param {Loaded} loaded @param {Task['progress']} progress */
function reason({ found, tree, steps }, progress) {
  // A completed task has a reason only if it left signals unread.
  const isPlain = steps === null || found.state_reason === 'completed';
  if (found.status === 'completed' && isPlain) return h('span', { key: 'no-why' });
  const isStopping = found.activity === 'stopping';
  const title =
    ENDED.has(found.status) && !isStopping
      ? 'Outcome'
      : found.status === 'in_progress' || isStopping || isComposite(tree)
        ? 'Progress'
        : 'Why it is not running';
  return h(
    'section',
    { class: 'why', 'data-kind': found.status, 'aria-label': title, key: 'why' },
    h('strong', null, title),
    h('p', { 'data-test': 'why' }, withLinks(found.state_reason)),
    isStopping
      ? h(
          'p',
          { 'data-test': 'stopping' },
          'Its code has been told to stop, and still runs, or a task below it does.',
        )
      : null,
    found.activity === 'compensating' ? h('p', null, 'Its compensations have not ended yet.') : null,
    found.activity === 'handled' ? h('p', null, 'Its workflow has gone on, so it needs no review.') : null,
    found.cause_id
      ? h('p', { class: 'faint', 'data-test': 'cause' }, 'Root cause: ', taskLink(found.cause_id))
      : null,
    progress === null
      ? null
      : [
          h('progress', { max: 1, value: progress.fraction, 'aria-label': 'Progress' }),
          h('p', { class: 'faint' }, progress.text),
        ],
  );
}

/** @param {View} view @param {Loaded} loaded @param {State} state */
function parts(view, { found, tree }, state) {
  const shown = (/** @type {'payload'|'result'} */ name, /** @type {number} */ length) => {
    const fetch = () =>
      void fetchParts(view, state, { [`with_${name}`]: true }).then(view.redraw, toastError);
    const prefersMsgpack =
      name === 'result' && (isComposite(tree) || CALL_STARTS.includes(state.payload.data?.[0] ?? 0));
    const named = name === 'payload' ? state.named : undefined;
    return payloadView({ name, named, prefersMsgpack, ...state[name], length, redraw: view.redraw, fetch });
  };
  return [
    isComposite(tree) && found.error !== null && ENDED.has(found.status)
      ? h(
          'section',
          { 'aria-labelledby': 'error-title', key: 'error' },
          h('h2', { id: 'error-title' }, 'Error'),
          h('pre', { class: 'error', tabindex: '0', 'data-test': 'error' }, found.error),
        )
      : null,
    isComposite(tree)
      ? null
      : h(
          'section',
          { 'aria-labelledby': 'payload-title', key: 'payload' },
          h('h2', { id: 'payload-title' }, 'Payload'),
          shown('payload', found.payload_bytes ?? 0),
        ),
    found.status === 'completed'
      ? h(
          'section',
          { 'aria-labelledby': 'result-title', key: 'result' },
          h('h2', { id: 'result-title' }, 'Result'),
          state.resultError
            ? h('p', { 'data-test': 'result' }, state.resultError)
            : shown('result', found.result_bytes ?? 0),
        )
      : null,
  ].filter((node) => node !== null);
}
