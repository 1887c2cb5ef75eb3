/** @file Modal dialogs for confirmations and small forms. */

import { isUnknownOutcome } from '../app/api.js';
import { h } from '../app/dom.js';
import { shownNamespace } from '../app/namespace.js';
import { escapeText, escapeName } from '../app/format.js';
import { errorMessage } from './notice.js';
import { toast, toastError } from './toast.js';

/** @typedef {import('../app/dom.js').Children} Children */
/** @typedef {Record<string, string>} Values field values by name */

/**
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {'text'|'number'|'password'|'textarea'|'select'} [type]
 * @property {string} [value]
 * @property {string} [hint]
 * @property {[string, string][]} [options] value and label pairs of a select
 * @property {string[]} [suggestions]
 * @property {boolean} [required]
 * @property {number} [min]
 * @property {number} [max]
 * @property {boolean} [half] half width
 * @property {(values: Values) => boolean} [showsIf] a field that is not shown has no value
 */

/**
 * @typedef {object} DialogSpec
 * @property {string} title
 * @property {Children} [body]
 * @property {Field[]} [fields]
 * @property {string} [confirm] button label naming the action; without one there is no button
 * @property {(values: Values) => {title: string, confirm: string}} [relabel] follows the fields as they change
 * @property {boolean} [isDanger]
 * @property {string} [typed] text to type before the button is enabled
 * @property {string} [test]
 * @property {boolean} [isOnce] a repeat could act twice, so an unknown outcome leaves the button disabled
 * @property {boolean} [isRequired] it cannot be dismissed
 * @property {AbortSignal} [until] closes the dialog when aborted
 * @property {(values: Values) => Promise<void>} [act] the action; if it throws, the dialog stays open with
 *   the error
 */

/**
 * Show a dialog. Resolves to the field values, or null on dismissal or navigation.
 * @param {DialogSpec} spec
 * @returns {Promise<Values|null>}
 */
export function showDialog(spec) {
  return new Promise((resolve) => {
    const before = document.activeElement;
    const over = new AbortController();
    /** @param {Values|null} values */
    const finish = (values) => {
      if (over.signal.aborted) return;
      over.abort();
      dialog.close();
      dialog.remove();
      if (before instanceof HTMLElement && before.isConnected) before.focus();
      resolve(values);
    };
    const dialog = build(spec, finish);
    const leave = () => finish(null);
    // Browsers let a second Escape close any dialog.
    dialog.addEventListener(
      'close',
      () => (spec.isRequired || isBusy(dialog) ? dialog.showModal() : leave()),
      {
        signal: over.signal,
      },
    );
    if (!spec.isRequired) window.addEventListener('popstate', leave, { signal: over.signal });
    spec.until?.addEventListener('abort', leave, { signal: over.signal });
    document.body.append(dialog);
    dialog.showModal();
    first(dialog)?.focus();
  });
}

/** A request that is on its way cannot be taken back. @param {HTMLElement} dialog */
const isBusy = (dialog) => dialog.querySelector('form[aria-busy=true]') !== null;

/** @param {HTMLElement} dialog @returns {HTMLElement|null} */
function first(dialog) {
  return (
    dialog.querySelector('input, textarea, select') ??
    dialog.querySelector('[data-test=dismiss]') ??
    dialog.querySelector('button')
  );
}

/** @param {DialogSpec} spec @param {(values: Values|null) => void} finish */
function build(spec, finish) {
  const problem = h('p', { class: 'problem', role: 'alert', 'data-test': 'problem' });
  const confirm = h(
    'button',
    { type: 'submit', class: spec.isDanger ? 'danger' : 'primary', 'data-test': 'confirm' },
    spec.confirm,
  );
  const title = h('h2', { id: 'dialog-title' }, spec.title);
  const form = h(
    'form',
    { novalidate: true },
    title,
    // The prompts to sign in and the help act on no namespace.
    ['key', 'sign-in', 'help-dialog'].includes(spec.test ?? '') || shownNamespace() === ''
      ? null
      : h(
          'p',
          { class: 'dialog-namespace', 'data-test': 'dialog-namespace' },
          'In the namespace ',
          h('b', null, shownNamespace()),
        ),
    h('div', { class: 'dialog-body' }, spec.body ?? [], fieldset(spec)),
    problem,
    h(
      'footer',
      null,
      spec.isRequired
        ? null
        : h('button', { type: 'button', 'data-test': 'dismiss', onclick: () => finish(null) }, 'Back'),
      spec.confirm === undefined ? null : confirm,
    ),
  );
  form.onsubmit = (event) => {
    event.preventDefault();
    if (form.reportValidity() && !confirm.disabled) void run(spec, form, confirm, problem, finish);
  };
  form.oninput = () => {
    showFields(spec, form);
    const labels = spec.relabel?.(valuesOf(form));
    if (labels === undefined) return;
    title.textContent = escapeText(labels.title);
    confirm.textContent = labels.confirm;
  };
  showFields(spec, form);
  if (spec.typed !== undefined) guard(form, confirm, spec.typed);
  const dialog = h('dialog', { 'aria-labelledby': 'dialog-title', 'data-test': spec.test ?? null }, form);
  dialog.oncancel = (event) => {
    event.preventDefault();
    if (!spec.isRequired && !isBusy(dialog)) finish(null);
  };
  return dialog;
}

/**
 * @param {DialogSpec} spec
 * @param {HTMLFormElement} form
 * @param {HTMLButtonElement} confirm
 * @param {HTMLElement} problem
 * @param {(values: Values) => void} finish
 */
async function run(spec, form, confirm, problem, finish) {
  const values = valuesOf(form);
  confirm.disabled = true;
  problem.textContent = '';
  setBusy(form, true);
  try {
    await spec.act?.(values);
    // The browser's own Back button has closed the dialog.
    if (!form.isConnected) toast(`Done: ${spec.confirm}`);
    finish(values);
  } catch (error) {
    if (!form.isConnected) toastError(error);
    setBusy(form, false);
    problem.textContent = escapeText(errorMessage(error));
    problem.scrollIntoView({ block: 'nearest' });
    confirm.disabled = Boolean(spec.isOnce) && isUnknownOutcome(error);
  }
}

/** @param {HTMLFormElement} form @param {boolean} isWaiting */
function setBusy(form, isWaiting) {
  form.setAttribute('aria-busy', String(isWaiting));
  form.querySelector('[data-test=dismiss]')?.toggleAttribute('disabled', isWaiting);
}

/** @param {HTMLFormElement} form @returns {Values} */
function valuesOf(form) {
  return Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value)]));
}

/** @param {DialogSpec} spec @param {HTMLFormElement} form */
function showFields({ fields = [] }, form) {
  for (const { name, showsIf } of fields) {
    if (showsIf === undefined) continue;
    const input = /** @type {HTMLInputElement} */ (form.elements.namedItem(name));
    input.disabled = !showsIf(valuesOf(form));
  }
}

/**
 * Enable the button once the name is typed as displayed.
 * @param {HTMLFormElement} form
 * @param {HTMLButtonElement} confirm
 * @param {string} name
 */
function guard(form, confirm, name) {
  const typed = /** @type {HTMLInputElement} */ (form.elements.namedItem('typed'));
  confirm.disabled = true;
  const wanted = escapeName(name);
  typed.oninput = () => (confirm.disabled = typed.value !== wanted);
}

/** @param {DialogSpec} spec */
function fieldset(spec) {
  const fields = [...(spec.fields ?? [])];
  if (spec.typed !== undefined) {
    fields.push({ name: 'typed', label: `Type ${escapeName(spec.typed)} to confirm`, required: true });
  }
  return fields.length === 0 ? null : h('div', { class: 'fields' }, fields.map(fieldRow));
}

/** @param {Field} field */
function fieldRow(field) {
  const id = `field-${field.name}`;
  const list =
    field.suggestions === undefined
      ? null
      : h(
          'datalist',
          { id: `${id}-list` },
          field.suggestions.map((value) => h('option', { value })),
        );
  return h(
    'div',
    { class: field.half ? 'field half' : 'field' },
    h('label', { for: id }, field.label),
    control(field, id),
    list,
    field.hint === undefined ? null : h('small', { id: `${id}-hint` }, field.hint),
  );
}

/** @param {Field} field @param {string} id */
function control(field, id) {
  const common = {
    id,
    name: field.name,
    required: field.required ?? false,
    autocomplete: 'off',
    spellcheck: 'false',
    'aria-describedby': field.hint === undefined ? null : `${id}-hint`,
  };
  if (field.type === 'textarea') return h('textarea', { ...common, rows: 6 }, field.value ?? '');
  if (field.type === 'select') {
    return h(
      'select',
      common,
      (field.options ?? []).map(([value, text]) =>
        h('option', { value, selected: value === field.value }, text),
      ),
    );
  }
  return h('input', {
    ...common,
    type: field.type ?? 'text',
    value: field.value ?? '',
    min: field.min,
    max: field.max,
    step: field.type === 'number' ? 'any' : null,
    list: field.suggestions === undefined ? null : `${id}-list`,
  });
}
