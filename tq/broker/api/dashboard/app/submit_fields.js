/**
 * @file The fields of a submitted task.
 * Generated from the OpenAPI document by scripts/dashboard_types.py; do not edit.
 */

export const SUBMIT_FIELDS = /** @type {const} */ ([
  'task_type',
  'task_id',
  'queue',
  'payload',
  'payload_json',
  'priority',
  'schedule_at',
  'delay_seconds',
  'timeout_seconds',
  'max_retries',
  'retry',
  'dependencies',
  'expires_at',
  'unique_key',
  'unique_ttl',
  'metadata',
  'result_ttl',
  'concurrency',
  'rate',
  'fair_key',
  'debounce',
  'concurrency_limits',
  'rates',
  'breaker',
]);
