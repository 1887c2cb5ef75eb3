/** @file The page for an API key without read permission. */

import { h } from '../app/dom.js';
import { emptyState } from '../components/notice.js';
import { submitTask } from '../components/task_form.js';

/** @type {import('../app/types.js').Page<null, null>} */
export const locked = {
  name: 'locked',
  heading: 'No read access',
  title: () => 'No read access',
  state: () => null,
  refreshMs: Infinity,
  load: async () => null,
  draw: (view) => [
    h('h1', null, 'No read access'),
    emptyState(
      `${view.shared.me?.user ?? view.shared.me?.name ?? 'This key'} lacks the read_tasks permission`,
      allowed(view.shared.me?.user ? 'You' : 'This key', view.shared.me?.permissions ?? []),
    ),
    view.may('submit_tasks')
      ? h(
          'button',
          { type: 'button', class: 'primary', 'data-test': 'submit', onclick: () => void submit() },
          'Submit a task',
        )
      : h('span', null),
  ],
};

const LABELS = {
  read_tasks: 'read',
  submit_tasks: 'submit and retry tasks',
  cancel_tasks: 'cancel tasks',
  work_tasks: 'run a worker',
  read_kv: 'read the key-value store',
  write_kv: 'write to the key-value store',
  publish_topics: 'publish to topics',
  subscribe_topics: 'subscribe to topics',
  admin: 'do everything',
};

/** @param {string} who @param {import('../app/schemas.js').Permission[]} permissions */
function allowed(who, permissions) {
  return permissions.length === 0
    ? 'This key has no permissions. Sign out and enter another.'
    : `${who} can only ${permissions.map((one) => LABELS[one]).join(', ')}.`;
}

async function submit() {
  await submitTask({ suggestions: { types: [], queues: ['default'] } });
}
