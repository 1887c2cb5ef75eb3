"""Lua scripts that read and update jobs atomically.

rustq's keys are `job:data:{id}`, `job:status:{id}`, `jobs:{Status}`, `jobs:by_created` and `job:types`.
tq adds these, those of a job with a TTL:

    tq:rustq:lease:{id}         the worker running the job
    tq:rustq:next:{id}          the retry count of the latest published retry
    tq:rustq:crashes:{id}       how many workers died while running it
    tq:rustq:sent:{id}          the attempt that tq last published: retry count, time, confirmed, queue
    tq:rustq:held:{id}          set while a worker has prefetched the job
    tq:rustq:result:{id}        what the job's handler returned; see `results`
    tq:rustq:due:{queue}        delayed jobs, scored by when they should have started
    tq:rustq:served:{queue}     set once a tq worker has served the queue; during recovery of a lost
                                queue, the recovery lease's deadline and the job types

Each script takes a batch as a flat argument list. A key of the wrong type fails only its own job.
"""

_MOVE = """
local function move(id, old, new)
  redis.call('SET', 'job:status:' .. id, new)
  if old ~= new then
    if old then redis.call('SREM', 'jobs:' .. old, id) end
    redis.call('SADD', 'jobs:' .. new, id)
  end
end
"""

_WATCH = """
local function clock_ms()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
end

local function watch(queue, id, within_ms)
  if tonumber(within_ms) > 0 then
    redis.call('ZADD', 'tq:rustq:due:' .. queue, clock_ms() + tonumber(within_ms), id)
  end
end

local TRACE_MS = 7 * 24 * 3600 * 1000 -- beyond the job's delay
local function trace(queue, id, retries, confirmed, delay_ms)
  local value = string.format('%s %.0f %d ', retries, clock_ms(), confirmed) .. queue
  redis.call('SET', 'tq:rustq:sent:' .. id, value, 'PX', TRACE_MS + tonumber(delay_ms))
end
"""

_ALONE = """
-- A key of the wrong type fails only its job. Any other error (out of memory, read-only replica, failed
-- persistence) fails the whole call, which is retried.
local function alone(ok, result, otherwise)
  if ok then return result end
  local text = type(result) == 'table' and result.err or tostring(result)
  if text:find('WRONGTYPE') or text:find('not an integer') or text:find('attempt to ') then
    return otherwise
  end
  error(result, 0)
end
"""

STORE = (
    _WATCH
    + """
-- queue, then id, document, type, created_at, watch ms ...

-- Rust workers do not unwatch the jobs they run. Sampling two entries for each new one keeps the finished
-- ones to about half of the set, also where no tq worker runs.
local FINISHED = {Completed = true, Failed = true, Cancelled = true}
local function unwatch_finished(key)
  for _, id in ipairs(redis.call('ZRANDMEMBER', key, 2)) do
    local status = redis.pcall('GET', 'job:status:' .. id)
    if FINISHED[status] then redis.call('ZREM', key, id) end
  end
end

local before = {} -- each job's previous status; '' if new
for i = 2, #ARGV, 5 do
  local id = ARGV[i]
  local status = redis.pcall('GET', 'job:status:' .. id)
  if status then
    -- If the key has the wrong type, the worker that receives the message dead-letters it.
    before[#before + 1] = type(status) == 'string' and status or 'Pending'
  else
    redis.call('SET', 'job:data:' .. id, ARGV[i + 1])
    redis.call('SET', 'job:status:' .. id, 'Pending')
    redis.call('SADD', 'jobs:Pending', id)
    redis.call('ZADD', 'jobs:by_created', ARGV[i + 3], id)
    redis.call('SADD', 'job:types', ARGV[i + 2])
    -- pcall, because Redis before 6.2 lacks ZRANDMEMBER.
    if tonumber(ARGV[i + 4]) > 0 then pcall(unwatch_finished, 'tq:rustq:due:' .. ARGV[1]) end
    watch(ARGV[1], id, ARGV[i + 4])
    trace(ARGV[1], id, '0', 0, ARGV[i + 4])
    before[#before + 1] = ''
  end
end
return before
"""
)

BEGIN = (
    _MOVE
    + _WATCH
    + _ALONE
    + """
-- worker, lease ms, crashes allowed, crash ms,
-- then id, retry_count, redelivered, document, type, created_at, queue ...
local worker, lease_ms, crashes_max, crash_ms = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
local RUN, ENDED, STALE, BUSY, POISONED, BROKEN = 0, 1, 2, 3, 4, 5

local function begin(id, retries, redelivered, document, kind, created, queue)
  local status = redis.call('GET', 'job:status:' .. id)
  if status == 'Completed' or status == 'Cancelled' then return ENDED end
  if status == 'Failed' and redelivered then return ENDED end
  local following = redis.call('GET', 'tq:rustq:next:' .. id)
  if following and tonumber(following) > tonumber(retries) then return STALE end
  local owner = redis.call('GET', 'tq:rustq:lease:' .. id)
  if owner == worker and status == 'Processing' then return RUN end -- resent after a lost reply
  if owner and owner ~= worker then
    -- The message, possibly the only copy, now goes through a delay queue.
    watch(queue, id, 2 * tonumber(lease_ms))
    return BUSY
  end
  if redelivered and status == 'Processing' then
    local crashes = redis.call('INCR', 'tq:rustq:crashes:' .. id)
    redis.call('PEXPIRE', 'tq:rustq:crashes:' .. id, crash_ms)
    if crashes >= crashes_max then return POISONED end
  end
  if redis.call('EXISTS', 'job:data:' .. id) == 0 then
    redis.call('SET', 'job:data:' .. id, document)
    redis.call('ZADD', 'jobs:by_created', created, id)
    redis.call('SADD', 'job:types', kind)
  end
  move(id, status, 'Processing')
  -- rustq leaves an id in these when it retries a job.
  redis.call('SREM', 'jobs:Pending', id)
  redis.call('SREM', 'jobs:Failed', id)
  redis.call('ZREM', 'tq:rustq:due:' .. queue, id)
  redis.call('SET', 'tq:rustq:lease:' .. id, worker, 'PX', lease_ms)
  return RUN
end

local verdicts = {}
for i = 5, #ARGV, 7 do
  local redelivered = ARGV[i + 2] == '1'
  local ok, verdict = pcall(
    begin, ARGV[i], ARGV[i + 1], redelivered, ARGV[i + 3], ARGV[i + 4], ARGV[i + 5], ARGV[i + 6]
  )
  verdicts[#verdicts + 1] = alone(ok, verdict, BROKEN)
end
return verdicts
"""
)

END = (
    _MOVE
    + _WATCH
    + _ALONE
    + """
-- worker, keep ms, then id, status, document or '', next retry or -1, queue, watch ms ...
local worker, keep_ms = ARGV[1], tonumber(ARGV[2])

local function finish(id, status, document, following, queue, watch_ms)
  local lease = 'tq:rustq:lease:' .. id
  if redis.call('GET', lease) == worker then redis.call('DEL', lease) end
  local old = redis.call('GET', 'job:status:' .. id)
  if old == 'Completed' or old == 'Cancelled' then return 0 end
  if document ~= '' then redis.call('SET', 'job:data:' .. id, document) end
  move(id, old, status)
  redis.call('DEL', 'tq:rustq:crashes:' .. id)
  if following == '-1' then
    -- A requeued job is still the latest published retry.
    if status ~= 'Pending' then redis.call('DEL', 'tq:rustq:next:' .. id, 'tq:rustq:sent:' .. id) end
  else
    redis.call('SET', 'tq:rustq:next:' .. id, following, 'PX', keep_ms + tonumber(watch_ms))
    watch(queue, id, watch_ms)
    trace(queue, id, following, 1, watch_ms)
  end
  return 1
end

local written = {}
for i = 3, #ARGV, 6 do
  local ok, result = pcall(finish, ARGV[i], ARGV[i + 1], ARGV[i + 2], ARGV[i + 3], ARGV[i + 4], ARGV[i + 5])
  written[#written + 1] = alone(ok, result, 0)
end
return written
"""
)

RESULTS = """
-- keep ms, then id, result ...
for i = 2, #ARGV, 2 do
  if redis.pcall('GET', 'job:status:' .. ARGV[i]) ~= 'Completed' then
    redis.call('SET', 'tq:rustq:result:' .. ARGV[i], ARGV[i + 1], 'PX', ARGV[1])
  end
end
return #ARGV
"""

RENEW = """
-- worker, lease ms, then id ...
for i = 3, #ARGV do
  local lease = 'tq:rustq:lease:' .. ARGV[i]
  local owner = redis.call('GET', lease)
  local status = redis.pcall('GET', 'job:status:' .. ARGV[i]) -- pcall tolerates a key of the wrong type
  -- Restore a lease that Redis lost, but not that of a job that has just finished.
  local runs = status == 'Processing' or not status
  if owner == ARGV[1] or (runs and not owner) then redis.call('SET', lease, ARGV[1], 'PX', ARGV[2]) end
end
return #ARGV - 2
"""

HOLD = """
-- hold ms, then id ...
local taken = {}
for i = 2, #ARGV do
  local held = 'tq:rustq:held:' .. ARGV[i]
  if redis.call('EXISTS', held, 'tq:rustq:lease:' .. ARGV[i]) == 0 then taken[#taken + 1] = ARGV[i] end
  redis.call('SET', held, 1, 'PX', ARGV[1])
end
return taken
"""

PUBLISHED = (
    _WATCH
    + """
-- queue, then id, retry_count ...
for i = 2, #ARGV, 2 do
  local status = redis.pcall('GET', 'job:status:' .. ARGV[i]) -- pcall tolerates a key of the wrong type
  local key = 'tq:rustq:sent:' .. ARGV[i]
  local before = redis.pcall('GET', key)
  local retries = type(before) == 'string' and tonumber(before:match('^%d+')) or 0
  -- A worker may have finished or retried the job already.
  if (status == 'Pending' or status == 'Processing') and retries <= tonumber(ARGV[i + 1]) then
    trace(ARGV[1], ARGV[i], ARGV[i + 1], 1, math.max(redis.call('PTTL', key) - TRACE_MS, 0))
  end
end
return #ARGV
"""
)

OVERDUE = (
    _WATCH
    + """
-- queue, again ms, limit
local key, now = 'tq:rustq:due:' .. ARGV[1], clock_ms()
local lost = {}
for _, id in ipairs(redis.call('ZRANGEBYSCORE', key, '-inf', now, 'LIMIT', 0, ARGV[3])) do
  local status = redis.pcall('GET', 'job:status:' .. id) -- pcall tolerates a key of the wrong type
  local runs = redis.call('EXISTS', 'tq:rustq:lease:' .. id) == 1
  if status == 'Pending' or status == 'Processing' then
    -- The fraction marks the job as reported; watch() writes whole numbers.
    redis.call('ZADD', key, now + tonumber(ARGV[2]) + 0.5, id)
    if not runs then lost[#lost + 1] = id end
  else
    redis.call('ZREM', key, id)
  end
end
return lost
"""
)

QUEUED = """
-- queue, then id ...
local key = 'tq:rustq:due:' .. ARGV[1]
for i = 2, #ARGV do
  local due = redis.call('ZSCORE', key, ARGV[i])
  if due and tonumber(due) % 1 ~= 0 then redis.call('ZREM', key, ARGV[i]) end
end
return #ARGV - 1
"""

LOST = (
    _WATCH
    + """
-- queue, lease ms, then job types as JSON if the caller is doing the recovery
local key, now, types = 'tq:rustq:served:' .. ARGV[1], clock_ms(), ARGV[3]
local believed, before = (redis.call('GET', key) or ''):match('^(%d+) (.*)$')
if types == '[]' then types = before or types end
if not types then
  if not believed or tonumber(believed) > now then return false end
  types = before
end
redis.call('SET', key, now + tonumber(ARGV[2]) .. ' ' .. types)
return types
"""
)

FORGET = """
-- id ...
for i = 1, #ARGV do
  local id = ARGV[i]
  if redis.call('GET', 'job:status:' .. id) == 'Pending' then
    redis.call('DEL', 'job:data:' .. id, 'job:status:' .. id, 'tq:rustq:sent:' .. id)
    redis.call('SREM', 'jobs:Pending', id)
    redis.call('ZREM', 'jobs:by_created', id)
  end
end
return #ARGV
"""
