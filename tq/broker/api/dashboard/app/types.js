/**
 * @file Types of REST responses (see `docs/rest.md`) and of shared page state.
 */

/**
 * @typedef
 *   {'pending'|'in_progress'|'completed'|'failed'|'dead_letter'|'scheduled'|'blocked'|'cancelled'|'expired'}
 *   Status
 */
/**
 * @typedef {'submit_tasks'|'read_tasks'|'cancel_tasks'|'work_tasks'|'read_kv'|'write_kv'|'publish_topics'
 *   |'subscribe_topics'|'admin'} Permission
 */

/**
 * @typedef {object} Attempt One run. outcome: null while it runs.
 * @property {number} number
 * @property {string} worker_id
 * @property {string|null} started_at
 * @property {string|null} ended_at
 * @property {string|null} outcome
 * @property {string|null} error
 * @property {number} fencing_token
 */

/**
 * @typedef {object} RetryPolicy
 * @property {string} strategy
 * @property {number} base_seconds
 * @property {number} factor
 * @property {number} cap_seconds
 * @property {number} jitter
 * @property {number[]} delays_seconds
 */

/**
 * @typedef {object} Task
 * @property {string} task_id
 * @property {string} task_type
 * @property {string} queue
 * @property {Status} status
 * @property {string} state_reason
 * @property {number} priority
 * @property {string} created_at
 * @property {string} updated_at
 * @property {string|null} started_at
 * @property {string|null} ended_at
 * @property {string|null} schedule_at
 * @property {string|null} expires_at
 * @property {number} timeout_seconds
 * @property {number} max_retries
 * @property {number} retry_count
 * @property {RetryPolicy} retry
 * @property {string|null} worker_id
 * @property {string|null} result base64
 * @property {number|null} [result_bytes]
 * @property {string} [arguments] a one-line summary of the payload
 * @property {string|null} error
 * @property {{fraction: number, text: string}|null} progress
 * @property {Attempt[]} attempts
 * @property {Object<string, number>} counters
 * @property {string|null} payload base64
 * @property {number|null} payload_bytes
 * @property {string[]} dependencies
 * @property {string|null} unique_key
 * @property {Object<string, string>} metadata
 */

/**
 * @typedef {object} TaskList A page of tasks. next_cursor is null on the last page.
 * @property {Task[]} tasks
 * @property {number} total
 * @property {number} limit
 * @property {number} offset
 * @property {string|null} next_cursor
 */

/** @typedef {{high: number, normal: number, low: number}} Tiers */

/**
 * @typedef {object} Queue in_per_minute, out_per_minute: tasks submitted and finished in the last minute.
 * @property {string} queue
 * @property {number} pending
 * @property {number} in_progress
 * @property {number} scheduled
 * @property {number} blocked
 * @property {number} retrying
 * @property {number} dead_letter
 * @property {number} oldest_pending_age_ms
 * @property {boolean} paused
 * @property {string} paused_reason
 * @property {string[]} unserved
 * @property {number|null} [in_per_minute]
 * @property {number|null} [out_per_minute]
 * @property {{task_type: string, pending: number, workers: number}[]} [task_types]
 */

/**
 * @typedef {object} Minute Counts for the current minute.
 * @property {string} at
 * @property {number} submitted
 * @property {number} completed
 * @property {number} failed
 * @property {Tiers} depth
 */

/** @typedef {{p50: number|null, p99: number|null}} Percentiles milliseconds; null = nothing ran */
/** @typedef {{window_seconds: number, queue_wait_ms: Percentiles, run_ms: Percentiles}} Latency */

/**
 * @typedef {object} Stats
 * @property {number} pending_count
 * @property {number} in_progress_count
 * @property {number} scheduled_count
 * @property {number} blocked_count
 * @property {number} retrying_count
 * @property {number} completed_count
 * @property {number} dead_letter_count
 * @property {number} cancelled_count
 * @property {number} expired_count
 * @property {number} completed_last_hour
 * @property {number} failed_last_hour
 * @property {number} worker_count
 * @property {number} avg_processing_time_ms
 * @property {number} oldest_pending_age_ms
 * @property {Tiers} queue_depth_by_priority
 * @property {Queue[]} queues
 * @property {string} durability
 * @property {Minute} [minute] in events of the live feed
 * @property {Latency} [latency] in events of the live feed
 */

/** @typedef {(number|null)[]} Points one value per step; null = unknown */

/**
 * @typedef {object} Series The last hour. The final point is the current step.
 * @property {string} now
 * @property {number} step_seconds
 * @property {string} start
 * @property {Points} submitted
 * @property {Points} completed
 * @property {Points} failed
 * @property {{high: Points, normal: Points, low: Points}} depth
 * @property {Latency} latency
 */

/**
 * @typedef {object} Failure
 * @property {string} at
 * @property {string} task_id
 * @property {string} task_type
 * @property {string} queue
 * @property {Status} status
 * @property {number} attempt
 * @property {string|null} worker_id
 * @property {string} outcome
 * @property {string} error
 */

/**
 * @typedef {object} Worker
 * @property {string} worker_id
 * @property {string} session_id
 * @property {string} host
 * @property {number} pid
 * @property {string} version
 * @property {'active'|'draining'|'disconnected'} status
 * @property {number} capacity
 * @property {string[]} queues
 * @property {string[]} task_types
 * @property {string[]} tasks ids
 * @property {number} cpu_percent
 * @property {number} memory_bytes
 * @property {string|null} last_heartbeat
 * @property {string|null} connected_at
 */

/**
 * @typedef {object} Member role: leader, follower, candidate, observer, standalone, unreachable.
 * @property {string} node_id
 * @property {string} address
 * @property {string} role
 * @property {number} term
 * @property {number} commit_index
 * @property {number} applied_index
 * @property {number} lag
 * @property {boolean} is_self
 * @property {boolean} is_joining it votes as soon as it has caught up
 * @property {string} client_address empty = unknown
 * @property {number} cluster_version the version that the node has applied; 0 = not reported
 * @property {number|null} snapshot_age_ms null = none yet
 * @property {string} version empty = unknown
 */

/** @typedef {{leader: string|null, members: Member[]}} Cluster */

/**
 * @typedef {object} Health
 * @property {'healthy'|'degraded'} status
 * @property {boolean} is_leader
 * @property {string|null} leader
 * @property {number} connected_workers
 * @property {number} pending_tasks
 * @property {string} durability
 * @property {string[]} problems
 */

/**
 * @typedef {object} Me The caller.
 * @property {string} name
 * @property {Permission[]} permissions
 * @property {boolean} keys_on
 * @property {string} version
 * @property {string} node_id
 */

/**
 * @typedef {object} DeadGroup
 * @property {string} fingerprint
 * @property {string} task_type
 * @property {string} queue
 * @property {string} error
 * @property {number} count
 * @property {string} first_seen
 * @property {string} last_seen
 * @property {string} sample_task_id
 * @property {string|null} location where the error was raised
 */

/**
 * @typedef {object} TypeTimings
 * @property {string} task_type
 * @property {number} completed
 * @property {number} failed
 * @property {number} dead_lettered
 * @property {number|null} error_rate
 * @property {number} total_ms
 * @property {number|null} mean_ms
 * @property {number|null} p50_ms
 * @property {number|null} p99_ms
 */

/** @typedef {{task_types: TypeTimings[], window_seconds: number}} Timings */

/** @typedef {{groups: DeadGroup[], total: number, scanned: number, complete: boolean}} DeadGroups */
/** @typedef {{status?: string, task_type?: string, queue?: string, fingerprint?: string}} TaskFilter */
/** @typedef {'cancel'|'retry'|'delete'} BulkAction */
/** @typedef {{done: number, skipped: number, next_cursor: string|null}} BulkStep */

/**
 * @typedef {object} WorkerUpdate
 * @property {string} worker_id
 * @property {string} session_id
 * @property {string} change
 */

/** @typedef {'off'|'connecting'|'live'|'polling'|'stale'} LiveState */

/**
 * @typedef {object} Shared State available to every page.
 * @property {Me|null} me
 * @property {Stats|null} stats
 * @property {Health|null} health latest health report; null = the node is not responding
 * @property {LiveState} live
 * @property {number|null} staleSinceMs when updates stopped; null while they arrive
 * @property {number} tick incremented when pages should consider a refresh
 */

/**
 * @typedef {object} Route The current location.
 * @property {string} path
 * @property {string[]} params capture groups of the path pattern
 * @property {URLSearchParams} query
 */

/**
 * @typedef {object} View The context passed to a page.
 * @property {Route} route
 * @property {Shared} shared
 * @property {AbortSignal} signal aborted when the page is left
 * @property {() => void} redraw render without fetching
 * @property {() => Promise<void>} reload fetch, then render
 * @property {(changes: Object<string, string|null>, options?: {replace?: boolean}) => void} setQuery null removes
 *   a parameter
 * @property {(permission: Permission) => boolean} may
 */

/**
 * @template D, S
 * @typedef {object} Page
 * @property {string} name
 * @property {string} heading
 * @property {(route: Route) => string} title
 * @property {Record<string, import('../components/query_validation.js').Check>} [parameters] validators of URL parameters; if
 *   omitted, all are accepted
 * @property {(view: View) => Node} [filters] also shown when a URL parameter is invalid
 * @property {() => S} state creates the page's local state
 * @property {(view: View, state: S) => Promise<D>} load
 * @property {(view: View, data: D, state: S) => Node[]} draw
 * @property {number|((data: D|null) => number)} refreshMs minimum refresh interval
 * @property {(shared: Shared) => string} [changeKey] while this value is unchanged, the page refreshes rarely
 * @property {number} [backoffMsMax] cap on the refresh backoff for a slow broker
 * @property {boolean} [needsNoLeader] the page loads, at least partly, without a leader
 * @property {(view: View, state: S) => () => void} [open] called on mount; returns a cleanup function
 */

/**
 * @typedef {object} Schedule
 * @property {string} name
 * @property {string} task_type
 * @property {string|null} cron
 * @property {string} tz
 * @property {number|null} every_seconds
 * @property {boolean} paused
 * @property {string|null} next_run_at
 * @property {string|null} last_run_at
 * @property {{task_id: string, due_at: string, status: string|null}[]} runs
 */

/** @typedef {{schedules: Schedule[], total: number, next_start: string|null}} ScheduleList */

/**
 * @typedef {object} WorkflowNode
 * @property {string} task_id
 * @property {string|null} parent_id
 * @property {number} depth
 * @property {'task'|'chain'|'group'} role
 * @property {string} task_type
 * @property {string} status
 * @property {string} state_reason
 * @property {number} members listed or not
 * @property {number} done
 * @property {number} total
 * @property {string|null} failed_task_id
 * @property {number} steps
 * @property {string|null} step_name
 * @property {string|null} started_at
 * @property {string|null} ended_at
 */

/**
 * @typedef {object} Step
 * @property {'step'|'sleep'|'call'|'signal'} kind
 * @property {string} name
 * @property {number} occurrence
 * @property {'waiting'|'done'|'failed'|'timed_out'} status
 * @property {boolean} awaited
 * @property {string|null} created_at
 * @property {string|null} ended_at
 * @property {string|null} due_at
 * @property {string|null} child_id
 * @property {string|null} error
 * @property {number|null} value_bytes
 * @property {string|null} value_base64
 */

/** @typedef {{steps: Step[], total: number, next_offset: number|null}} StepList */

export {};
