"""Limits of the wire protocol. They are enforced while decoding, before anything is stored."""

PROTOCOL_VERSION = 10
"""Highest version this side speaks. Raise it in each release that adds a request or a request field."""
PROTOCOL_FLOOR = 9
"""The lowest version of a broker that this side talks to. An older one would ignore safety options."""

ADMIN_HELLO_NAME = "tq-admin"
HELLO_ROLES = ("client", "worker")

# ---------------------------------------------------------------- frames

PAYLOAD_BYTES_MAX = 10 * 1024 * 1024
"""Size of a payload, a result, a step's result, a signal or an answer."""
FRAME_BYTES_MAX = PAYLOAD_BYTES_MAX + 6 * 1024 * 1024
"""Largest frame a broker reads (16 MiB), which bounds its read buffer per connection. It fits one task of
maximum size, or 10,000 tasks of 1,600 bytes."""
PEER_FRAME_BYTES_MAX = 2 * FRAME_BYTES_MAX
"""Largest frame a client or worker reads (32 MiB). One task view can hold a maximum payload, a maximum result
and 100 tracebacks."""
HELLO_FRAME_BYTES_MAX = 64 * 1024
"""Largest frame before the handshake completes. Bounds the memory an unauthenticated client can use."""
HELLO_WAIT_MS = 10_000
"""How long the server waits for HELLO before it closes a connection."""
REQUESTS_MAX = 10_000
"""Requests in flight per connection and direction. Use batches for more."""

# ---------------------------------------------------------------- lists and strings

BATCH_ITEMS_MAX = 10_000
"""Items in a Submit, Settle, Extend, Watch or Register. Applying a larger log entry would delay other clients
by tens of milliseconds. REST allows 1,000."""
BATCH_DEPENDENCIES_MAX = 10_000
"""Total dependencies in a Submit. Looking up this many finished tasks in the store takes about 0.1 s."""
NAMES_MAX = 1_000
"""Queues, or task types, per worker."""
PARAMETERS_MAX, PARAMETER_CHARS_MAX = 32, 64
"""Positional parameters that a worker declares for a task type, and the length of each name."""
DECLARED_TYPES_MAX = 10_000
"""Task types of a namespace whose declared options the broker keeps. It forgets the oldest declaration."""
DECLARED_DEFAULTS_MAX = 32
"""Fields with a default that the templates of one task type name."""
PARAMETER_PERIODS_MAX = 8
"""The latest sets of parameter names that the broker keeps for a task type."""
METADATA_ITEMS_MAX = 1_000
"""Entries in a task's metadata. `tq.model.task.METADATA_BYTES_MAX` bounds their size."""
PROGRESS_CHARS_MAX = 1_000
"""Length of a progress message."""
TEXT_CHARS_MAX = 1_000
"""Length of single-line strings such as reasons, host names and versions."""
RELEASE_CHARS_MAX = 100
"""Length of a worker's release label."""
PATH_CHARS_MAX = 4_096
"""PATH_MAX on Linux."""
TOKEN_CHARS_MAX = 4_096
"""Length of an API key; large enough for a signed token."""

NAMESPACES_MAX = 100
"""Per cluster, including `default`."""
NAMESPACE_CHARS_MAX = 63
NAMESPACE_WAITING_DEFAULT = 10_000
NAMESPACE_QUOTA_MAX = 1_000_000_000
NAMESPACE_RATE_PERIOD_MS_MAX = 86_400_000

SCHEDULES_MAX = 50_000
"""The most schedules. A workflow's schedule counts once for each of its nodes."""
SCHEDULE_NODES_MAX = 100
"""Tasks, chains and groups in a scheduled workflow. One log entry adds a whole run."""
SCHEDULE_BYTES_MAX = 8 * 1024
"""Payload and metadata of each task of a schedule, which every broker keeps in memory."""
SCHEDULE_INTERVAL_MS_MIN = 1_000
SCHEDULE_BACKLOG_MAX = 1_000
"""Runs of one schedule that may wait with `missed="all"`."""
PAGE_SCHEDULES_MAX = 100

KV_ITEMS_MAX = 1_000
"""Keys in a request to the key-value store, and fields in a page or push."""
KV_TTL_MS_MAX = 3650 * 86_400_000
"""The longest TTL of a field, ten years. A field without a TTL is kept until it is deleted."""
TOPIC_PAYLOAD_BYTES_MAX = 1024 * 1024
"""Size of a published message, which the leader encodes once per subscriber."""

GROUP_MEMBERS_MAX = 50_000
"""Members of one group or chain."""
WORKFLOW_NODES_MAX = 200_000
"""Tasks, chains and groups in one workflow."""
WORKFLOW_PART_NODES_MAX = 1_000
WORKFLOW_DEPTH_MAX = 32
"""Nesting of chains and groups."""
PASSED_RESULT_BYTES_MAX = 8 * 1024 * 1024
"""Size of a group's result that is stored whole. For a larger one, see `tq.workflows.results`."""
GROUP_RESULTS_BYTES_MAX = 2 * 1024**3
"""Size of a group's result in all. Its reader holds it in memory."""
INPUT_PAYLOAD_BYTES_MAX = PAYLOAD_BYTES_MAX - 64
"""Payload of a task that also receives a result. It leaves room for a reference to that result."""
COMPENSATION_BYTES_MAX = 1024 * 1024
TIMELINE_RECORDS_MAX = 200
"""Suspended runs, manual retries and discarded steps kept for a task's timeline."""
RESTART_STEPS_KEPT_MAX = 50
"""The latest steps that stay on the timeline when a restart discards them."""
TIMELINE_STEPS_MAX = 2_000
"""The latest steps in a timeline."""
TIMELINE_ERROR_CHARS_MAX = 200
STEPS_MAX = 10_000
"""Steps, sleeps, calls and waits per task."""
SIGNALS_MAX = 10_000
"""Signals per task."""
SELECT_SIGNALS_MAX = 100
"""Signal names that one wait accepts."""
WARM_MS_MAX = 3_600_000
"""How long one wait may keep its run open."""
WAITS_MAX = 100
"""Steps that can wake a task at one time. It asks for any others again when it resumes."""
PARK_REASON_CHARS_MAX = 500
"""The longest reason why a worker cannot replay a task. A longer text is cut."""
STEP_SIGNATURE_BYTES_MAX = 1_024
"""The size of what a step saves about the code that reached it."""
FAILED_STEPS_MAX = 16
"""The steps that a failed attempt names, so that saving one of them later counts as progress."""
STEP_BYTES_MAX = PAYLOAD_BYTES_MAX
USUAL_STEP_BYTES = 1024 * 1024
"""The room that a broker reserves for a step's value in a reply, before it knows the size."""
STEP_EXCEPTION_BYTES_MAX = 1024 * 1024
"""The largest saved exception of a step."""
EXCEPTION_BYTES_MAX = 16 * 1024
"""The largest saved exception of a failed task, after encryption."""
STEP_ERROR_CHARS_MAX = 1_000
"""The description of a step's saved failure or of a rejected signal. A longer one loses its middle."""
STEPS_BYTES_MAX = 64 * 1024 * 1024
"""Total size of a task's step results and signal values, which a worker loads to resume it."""
KEPT_ANSWERS_MAX, KEPT_ANSWERS_BYTES_MAX = 1_000, 16 * 1024 * 1024
"""The answers that a task keeps from before it last continued as new, and their total size."""
MESSAGE_KEY_CHARS_MAX = 200
"""The `key` of an ask."""
WAITING_CALLERS_MAX = 10_000
"""Reads that wait for an answer, per namespace."""
PAGE_NODES_MAX = 500
PAGE_STEPS_MAX = 500

OFFLOADED_BYTES_MAX = 256 * 1024 * 1024
"""Size of a value that an App keeps in an object store."""
OFFLOADED_TOTAL_BYTES_MAX = 8 * OFFLOADED_BYTES_MAX
"""Total size of the offloaded values in one payload or result, which its reader holds in memory."""
OFFLOAD_ABOVE_BYTES_MIN, OFFLOAD_ABOVE_BYTES_MAX = 1024, 1000 * 1024
"""The threshold for offloading. A value at the highest fits a stream even when it is encrypted."""

STREAM_VALUES_MAX = 1_000_000
"""Values that a task emits, in all its attempts."""
STREAM_VALUE_BYTES_MAX = 1024 * 1024
STREAM_BYTES_MAX = 256 * 1024 * 1024
"""The total size of a task's emitted values."""
EMIT_VALUES_MAX = 1_000
"""Values in one Emit or StreamPage. Decoders accept no longer list of small items."""
EMIT_BYTES_MAX = 2 * STREAM_VALUE_BYTES_MAX
"""Total size of the values in one Emit."""
STREAM_NOTE_BYTES_MAX = 192 * 1024
"""What a worker stores about a stream for later runs. It fits a bit per value and a number per wait."""

PUBLISHED_NAMES_MAX = 100
PUBLISHED_NAME_CHARS_MAX = 200
PUBLISHED_BYTES_MAX = 1024 * 1024
"""Total size of a task's published values, as they are stored."""
PUBLISHED_DIGEST_BYTES = 16
WAITING_READERS_MAX = 10_000
"""Reads that wait for a published value, per namespace."""

PEER_LIST_ITEMS_MAX = 100_000
"""Longest list a client or worker accepts from a broker, such as the statistics of every queue."""
PEER_TEXT_CHARS_MAX = 1_000_000
"""Longest string a client or worker accepts from a broker."""

# ---------------------------------------------------------------- numbers

INT_MAX = 2**63 - 1
"""The largest integer on the wire. It fits 64 signed bits, so that any language can represent it."""
TIME_MS_MAX = 253_402_300_799_999
"""The end of the year 9999, the limit of ISO 8601 and of most date libraries."""
REQUEST_ID_MAX = INT_MAX
CAPACITY_MAX = 10_000
"""Slots per worker."""
BATCH_SIZE_MAX = CAPACITY_MAX
"""Items in one call of a batch handler."""
BATCH_WAIT_MS_MAX = 3_600_000
BATCH_PAYLOAD_BYTES_MAX = 8 * 1024 * 1024
"""Total size of the items in one call, unless it has only one. It fits a message to a child process."""
CLAIM_TASKS_MAX = 1_000
CLAIM_WAIT_MS_MAX = 30_000
GET_WAIT_MS_MAX = 300_000
"""The longest wait of one read. Repeating it detects a lost connection. Watch has no limit."""
PAGE_TASKS_MAX = 1_000
PAGE_OFFSET_MAX = 100_000
"""The largest offset of a page. An offset costs the broker time per skipped task; a cursor does not."""
PURGE_TASKS_MAX = 10_000
CHANGE_TASKS_MAX = 1_000
"""Tasks per CancelMany, RetryMany, ForgetMany or Import. Small steps let a caller show progress and stop."""
FAILURES_MAX = 100
HISTORY_MINUTES_MAX = 7 * 24 * 60
RELEASES_MAX = 50
"""Releases that a namespace remembers."""
DEPLOYS_MAX = 100
"""Deploys that a namespace remembers."""
FINGERPRINT_CHARS_MAX = 64
HEARTBEAT_MS_MIN, HEARTBEAT_MS_MAX = 100, 3_600_000
HEARTBEAT_MS_ADVISED = 15_000
FACTOR_PERMILLE_MAX = 1_000_000
"""The largest backoff factor. One above 1,000 is almost certainly a unit mistake."""
PREFETCH_WAIT_MS_MAX = 75
"""A prefetched task starts within this time or is returned, so that changes to the queue take effect soon."""

STACK_WAIT_MS = 5_000
"""How long the broker waits for a worker to report a task's stack."""
STACK_REQUESTS_MAX = 1_000
"""Requests for stacks that may wait at once, per namespace."""
PROFILE_MS_MIN, PROFILE_MS, PROFILE_MS_MAX = 100, 10_000, 240_000
"""How long workers sample their tasks or trace their memory."""
PROFILES_MAX = 4
"""The profiles that a namespace takes at once."""
PROFILE_PLACES_MAX = 50
PROFILE_TEXT_CHARS_MAX = 200
