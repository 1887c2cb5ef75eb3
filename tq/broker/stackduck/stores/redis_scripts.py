"""Lua scripts for atomic changes to StackDuck's Redis keys.

- A queue and the running set change together, so a job is always in exactly one of them.
- tq's own keys start with `tq:stackduck:`. A lease is `<token>:<deadline ms>:<broker>`, by job id.
- A malformed member is set aside with the reason, never dropped.
- A key may have the wrong type: the dead-letter list of type `x:count` is also the counter of type `x`.
  Scripts check types first, so that no job is half updated and the rest of the batch succeeds.
"""

LEASES = "tq:stackduck:leases"
TOKEN = "tq:stackduck:token"
LOST = "tq:stackduck:lost"
"""The Redis key of the hash from job id to the number of workers that the job has lost."""
ASIDE = "tq:stackduck:aside"
"""The Redis key of the list of unusable queue members, each as {at, from, reason, member}."""
PENDING_WRITES = "tq:stackduck:owed"
"""Hash of job id to the job as it must still be written to PostgreSQL."""
PENDING_RESULTS = "tq:stackduck:owed_results"
"""Hash of job id to the result of that pending write."""
LIMITS = "tq:stackduck:limits"
"""Hash of queue key to `<starts> <period ms> <burst>`, and the `revision` of these."""
BUCKETS = "tq:stackduck:buckets"
"""Hash of queue key to `<tokens> <Unix ms at which it had them>`."""
ALIVE_PREFIX = "tq:stackduck:broker:"
SWEEPER = "tq:stackduck:sweeper"
CHANNEL = "tq:stackduck:news"
"""Pub/sub channel for `ready` and `ended <job id> ...`. A sole broker does not publish, since it would only
wake itself.
"""

_TELL = """
local function tell(channel, text)
  local listeners = redis.pcall('PUBSUB', 'NUMSUB', channel)
  if listeners.err or tonumber(listeners[2]) > 1 then redis.pcall('PUBLISH', channel, text) end
end
"""
_HOLDS = """
local function holds(key, kind)
  local found = redis.call('TYPE', key).ok
  return found == kind or found == 'none'
end
"""
_SET_ASIDE = """
local function set_aside(list, at, from, reason, member)
  local text = string.gsub(member, '[\\128-\\255]', function(c)
    return string.format('\\\\x%02x', string.byte(c))
  end)
  redis.call('RPUSH', list, cjson.encode({at = at, from = from, reason = reason, member = text}))
end
"""
_EVEN_IF_FULL = """
local is_full = type(redis.pcall('SET', 'tq:stackduck:unused', '', 'XX')) == 'table'
redis.call('DEL', 'tq:stackduck:unused')
"""
"""Lets a script that drains the queues run above `maxmemory`: Redis checks the limit only until a script's
first write, and always allows DEL. The key never exists, so neither command changes anything."""

ELECT = (
    _EVEN_IF_FULL
    + """
-- KEYS: the reaper's lock. ARGV: broker, milliseconds. Returns the broker that holds it.
redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
return redis.call('GET', KEYS[1])
"""
)

HEARTBEAT = (
    _EVEN_IF_FULL
    + """
-- KEYS: this broker's liveness key, then one of each kind that it writes, to detect missing permissions.
-- ARGV: milliseconds.
redis.call('SET', KEYS[1], '1', 'PX', ARGV[1])
return 1
"""
)

PUSH = (
    _TELL
    + _HOLDS
    + """
-- KEYS: queue and cache for each job. ARGV: 1 to skip known jobs, channel, then for each job: member, score,
-- cache text, cache seconds. Returns the number enqueued. A job whose queue key has the wrong type stays in
-- PostgreSQL until that is fixed.
local ended = {completed = true, failed = true, cancelled = true}
local function changed(job) return (string.gsub(tostring(job.updated_at), 'Z$', '')) end
local function is_known(key, text)
  local cached = redis.pcall('GET', key)
  if not cached then return false end
  local fine, was = pcall(cjson.decode, cached)
  if not fine or type(was) ~= 'table' or not ended[string.lower(tostring(was.status))] then return true end
  -- A finished job is unknown if it has been retried since.
  return changed(was) >= changed(cjson.decode(text))
end
local put = 0
for i = 1, #KEYS, 2 do
  local a = 3 + (i - 1) * 2
  if holds(KEYS[i], 'zset') and (ARGV[1] ~= '1' or not is_known(KEYS[i + 1], ARGV[a])) then
    redis.call('ZADD', KEYS[i], ARGV[a + 1], ARGV[a])
    redis.call('SETEX', KEYS[i + 1], ARGV[a + 3], ARGV[a + 2])
    put = put + 1
  end
end
if put > 0 then tell(ARGV[2], 'ready') end
return put
"""
)

REPLACE_LIMITS = (
    _EVEN_IF_FULL
    + """
-- KEYS: limits, buckets. ARGV: the highest revision to replace, the new one, then queue keys and rates.
if (tonumber(redis.call('HGET', KEYS[1], 'revision')) or 0) > tonumber(ARGV[1]) then return 0 end
redis.call('DEL', KEYS[1])
redis.call('HSET', KEYS[1], 'revision', unpack(ARGV, 2))
for _, key in ipairs(redis.call('HKEYS', KEYS[2])) do
  if redis.call('HEXISTS', KEYS[1], key) == 0 then redis.call('HDEL', KEYS[2], key) end
end
return 1
"""
)

_BUCKETS = """
-- Returns the token bucket of each queue from KEYS[first] on that has a limit. ARGV[known] is the revision of
-- the broker's limits, and is followed by queue key and rate. They apply if Redis has lost newer ones.
local function open_buckets(limits, state, first, known, now_ms)
  local revision, rates, buckets = tonumber(redis.pcall('HGET', limits, 'revision')) or 0, {}, {}
  if revision < tonumber(ARGV[known]) then
    for i = known + 1, #ARGV, 2 do rates[ARGV[i]] = ARGV[i + 1] end
  elseif revision > 0 and #KEYS >= first then
    for i, rate in ipairs(redis.call('HMGET', limits, unpack(KEYS, first))) do
      rates[KEYS[first + i - 1]] = rate or nil
    end
  end
  if not next(rates) then return buckets end
  -- Redis's clock, because those of the brokers differ. A user may lack the right to read it.
  local time = redis.pcall('TIME')
  if not time.err then now_ms = time[1] * 1000 + time[2] / 1000 end
  for key, rate in pairs(rates) do
    local starts, period_ms, burst = string.match(rate, '^([1-9]%d*) ([1-9]%d*) ([1-9]%d*)$')
    if starts then
      local per_ms = starts / period_ms
      -- It holds 20 ms of starts more than one, or each delay in waking up would lower the rate.
      local tokens = math.max(tonumber(burst), 1 + 20 * per_ms)
      local had, at_ms = string.match(tostring(redis.pcall('HGET', state, key)), '^([%d.]+) ([%d.]+)$')
      if had then tokens = math.min(tokens, had + math.max(now_ms - at_ms, 0) * per_ms) end
      buckets[key] = {tokens = tokens, per_ms = per_ms, at_ms = now_ms}
    end
  end
  return buckets
end
-- Saves the used buckets. Returns the milliseconds until an empty one has a token, or 0 if none is empty.
local function close_buckets(state, buckets)
  local wait_ms = math.huge
  for key, bucket in pairs(buckets) do
    if bucket.is_used then
      redis.call('HSET', state, key, string.format('%.9f %.3f', bucket.tokens, bucket.at_ms))
    end
    if bucket.tokens < 1 then wait_ms = math.min(wait_ms, math.ceil((1 - bucket.tokens) / bucket.per_ms)) end
  end
  return wait_ms < math.huge and wait_ms or 0
end
"""

TAKE = (
    _HOLDS
    + _SET_ASIDE
    + _BUCKETS
    + """
-- KEYS: running, leases, token, aside, lost, limits, buckets, then queues. ARGV: now s, running score,
-- minimum token (now in microseconds), deadline ms, broker, job limit, time as text, byte limit, then the
-- broker's rate limits. Returns the number dequeued, 1 if more may be due, the milliseconds until a rate
-- limit allows more or 0, then token, lost count and queued text for each leased job.
local now, most = tonumber(ARGV[1]), tonumber(ARGV[6])
local room = tonumber(ARGV[8])
local found, left_out = {}, math.huge
local buckets = open_buckets(KEYS[6], KEYS[7], 8, 9, ARGV[3] / 1000)
local function look(key)
  local most = buckets[key] and math.min(most, math.floor(buckets[key].tokens)) or most
  -- Read in small steps, because the next members may be large.
  local first, step, bytes = 0, 1, 0
  while first < most do
    local heads = redis.call('ZRANGE', key, first, math.min(first + step, most) - 1, 'WITHSCORES')
    for j = 1, #heads, 2 do
      local score = tonumber(heads[j + 1])
      if score > now then return end
      found[#found + 1] = {score, heads[j], key}
      bytes = bytes + #heads[j]
    end
    if #heads < 2 * step then return end
    if bytes > room / (#KEYS - 7) then
      left_out = math.min(left_out, found[#found][1])
      return
    end
    first, step = first + step, math.min(2 * step, 8)
  end
end
for i = 8, #KEYS do
  if holds(KEYS[i], 'zset') then look(KEYS[i]) end
end
if #found == 0 then return {0, 0, close_buckets(KEYS[7], buckets)} end
if #KEYS > 8 then
  table.sort(found, function(a, b) if a[1] ~= b[1] then return a[1] < b[1] end return a[2] < b[2] end)
end
local function refuse(one, reason) set_aside(KEYS[4], ARGV[7], one[3], reason, one[2]) end
local running
local function runs(id)
  -- A lease alone is not proof: a StackDuck server that finishes a job removes only its running entry. That
  -- is rare, and StackDuck itself scans the running set for every job.
  if redis.call('HEXISTS', KEYS[2], id) == 0 then return false end
  if not running then
    running = {}
    for _, member in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
      running[string.lower(string.sub(member, 1, 36))] = true
    end
  end
  return running[id]
end
local token = math.max(tonumber(redis.call('GET', KEYS[3]) or '0'), tonumber(ARGV[3]))
local count = 0
while count < math.min(most, #found) and found[count + 1][1] <= left_out and room >= 0 do
  count = count + 1
  room = room - #found[count][2]
end
local out = {count, (count == most or count < #found or left_out < math.huge) and 1 or 0, 0}
for n = 1, count do
  local one = found[n]
  redis.call('ZREM', one[3], one[2])
  local id = string.match(one[2], '^{"id":"(%x+%-%x+%-%x+%-%x+%-%x+)"')
  if not id then
    local fine, job = pcall(cjson.decode, one[2])
    if not fine or type(job) ~= 'table' then refuse(one, 'not a JSON object')
    elseif type(job.id) ~= 'string' then refuse(one, 'id is missing')
    else id = job.id end
  end
  if id then id = string.lower(id) end
  if id and runs(id) then
    refuse(one, 'duplicate: the job is running')
    id = nil
  end
  if id then
    local bucket = buckets[one[3]]
    if bucket then bucket.tokens, bucket.is_used = bucket.tokens - 1, true end
    token = token + 1
    redis.call('ZADD', KEYS[1], ARGV[2], id .. ':' .. one[2])
    if running then running[id] = true end
    redis.call('HSET', KEYS[2], id, string.format('%.0f', token) .. ':' .. ARGV[4] .. ':' .. ARGV[5])
    out[#out + 1] = string.format('%.0f', token)
    out[#out + 1] = redis.call('HGET', KEYS[5], id) or '0'
    out[#out + 1] = one[2]
  end
end
redis.call('SET', KEYS[3], string.format('%.0f', token))
out[3] = close_buckets(KEYS[7], buckets)
return out
"""
)

READ_PAGE = """
-- KEYS: a sorted set or list. ARGV: minimum score ('' for a list), maximum score ('back' to read a list from
-- its end), offset, entry limit, byte limit. Returns at least one entry if there is any.
local first, last, step, bytes, out = tonumber(ARGV[3]), tonumber(ARGV[3]) + tonumber(ARGV[4]), 1, 0, {}
while first < last do
  local some = math.min(step, last - first)
  local found
  if ARGV[2] == 'back' then
    found = {}
    for _, entry in ipairs(redis.call('LRANGE', KEYS[1], -first - some, -first - 1)) do
      table.insert(found, 1, entry)
    end
  elseif ARGV[1] == '' then found = redis.call('LRANGE', KEYS[1], first, first + some - 1)
  else found = redis.call('ZRANGEBYSCORE', KEYS[1], ARGV[1], ARGV[2], 'LIMIT', first, some) end
  for _, entry in ipairs(found) do
    if bytes > tonumber(ARGV[5]) then return out end
    out[#out + 1] = entry
    bytes = bytes + #entry
  end
  if #found < some then break end
  first, step = first + some, math.min(2 * step, 8)
end
return out
"""

MEMBERS = """
-- KEYS: running. ARGV: byte limit, then job ids. Returns the members that fit, at least one if there is any.
local wanted, room, out = {}, tonumber(ARGV[1]), {}
for i = 2, #ARGV do wanted[ARGV[i]] = true end
for first = 0, redis.call('ZCARD', KEYS[1]) - 1, 100 do
  for _, member in ipairs(redis.call('ZRANGE', KEYS[1], first, first + 99)) do
    if wanted[string.lower(string.sub(member, 1, 36))] then
      room = room - #member
      if room < 0 and #out > 0 then return out end
      out[#out + 1] = member
    end
  end
end
return out
"""

FINISH = (
    _EVEN_IF_FULL
    + _TELL
    + _HOLDS
    + _SET_ASIDE
    + """
-- KEYS: running, leases, lost, pending writes, aside, pending results, then for each job: queue, dead
-- letters, cache. ARGV: channel, time as text, then for each job: id, token or '', running member or '',
-- cache text, cache seconds, queued text or '', score, dead letter or '', lost (1, 0, or -1 to reset),
-- 1 to keep a pending write, its result or ''. Returns 1 per applied job, or 0 if its lease was lost.
local out, ended, ready = {}, {}, false
local function displace(key, text) set_aside(KEYS[5], ARGV[2], key, 'this key holds something else', text) end
for i = 7, #KEYS, 3 do
  local a = 3 + (i - 7) / 3 * 11
  local id, token, member = ARGV[a], ARGV[a + 1], ARGV[a + 2]
  local mine = true
  if token ~= '' then
    local lease = redis.call('HGET', KEYS[2], id)
    mine = lease and string.match(lease, '^(%d+):') == token
  elseif ARGV[a + 9] == '1' then
    -- Without a lease, a pending write may already have finished the job.
    local owed = redis.call('HGET', KEYS[4], id)
    local fine, job = pcall(cjson.decode, owed or '{"status":"Queued"}')
    mine = fine and job.status == 'Queued'
  end
  if mine then
    local was = member ~= '' and redis.call('ZREM', KEYS[1], member) or 0
    mine = token ~= '' or member == '' or was == 1
  end
  if mine then
    redis.call('HDEL', KEYS[2], id)
    if ARGV[a + 9] == '1' then
      redis.call('HSET', KEYS[4], id, ARGV[a + 3])
      if ARGV[a + 10] ~= '' then redis.call('HSET', KEYS[6], id, ARGV[a + 10]) end
    end
    -- Above the memory limit, free a finished job's cache entry instead of keeping it until it expires.
    if is_full and ARGV[a + 5] == '' then redis.call('DEL', KEYS[i + 2])
    else redis.call('SETEX', KEYS[i + 2], ARGV[a + 4], ARGV[a + 3]) end
    if ARGV[a + 5] ~= '' then
      if holds(KEYS[i], 'zset') then redis.call('ZADD', KEYS[i], ARGV[a + 6], ARGV[a + 5])
      else displace(KEYS[i], ARGV[a + 5]) end
      ready = true
    else
      ended[#ended + 1] = id
    end
    if ARGV[a + 7] ~= '' then
      if holds(KEYS[i + 1], 'list') then redis.call('LPUSH', KEYS[i + 1], ARGV[a + 7])
      else displace(KEYS[i + 1], ARGV[a + 7]) end
      redis.pcall('INCR', KEYS[i + 1] .. ':count')  -- unused, and may be another type's list
    end
    if ARGV[a + 8] == '1' then redis.call('HINCRBY', KEYS[3], id, 1)
    elseif ARGV[a + 8] == '-1' then redis.call('HDEL', KEYS[3], id) end
  end
  out[#out + 1] = mine and 1 or 0
end
if ready then tell(ARGV[1], 'ready') end
if #ended > 0 then tell(ARGV[1], 'ended ' .. table.concat(ended, ' ')) end
return out
"""
)

REMOVE_PENDING = """
-- KEYS: pending writes, pending results. ARGV: id and SHA-1 of each applied write. Changed entries stay.
for i = 1, #ARGV, 2 do
  local owed = redis.call('HGET', KEYS[1], ARGV[i])
  if owed and redis.sha1hex(owed) == ARGV[i + 1] then
    redis.call('HDEL', KEYS[1], ARGV[i])
    redis.call('HDEL', KEYS[2], ARGV[i])
  end
end
return 1
"""

HOLD = (
    _EVEN_IF_FULL
    + """
-- KEYS: running, leases. ARGV: mode, then for each job: id, lease, running member, score. Mode 1 restores a
-- lease unless it was superseded or taken over. Mode 0 takes over or extends a lease that is still running.
local function token(lease) return tonumber(string.match(lease, '^%d+') or '0') end
local function broker(lease) return string.match(lease, '[^:]*$') end
for i = 2, #ARGV, 4 do
  local lease, mine = redis.call('HGET', KEYS[2], ARGV[i]), ARGV[i + 1]
  local is_same = lease and token(lease) == token(mine)
  local stands
  if ARGV[1] == '1' then stands = not lease or token(lease) < token(mine)
    or is_same and broker(lease) == broker(mine)
  else stands = is_same and redis.call('ZSCORE', KEYS[1], ARGV[i + 2]) end
  if stands then
    redis.call('HSET', KEYS[2], ARGV[i], ARGV[i + 1])
    redis.call('ZADD', KEYS[1], ARGV[i + 3], ARGV[i + 2])
  end
end
return 1
"""
)

RELEASE = """
-- KEYS: running, leases. ARGV: id, token and running member of each job that PostgreSQL shows as over.
-- Returns 1 if the lease is gone, or 0 while the member remains: the finishing broker will remove both.
local out = {}
for i = 1, #ARGV, 3 do
  local lease = redis.call('HGET', KEYS[2], ARGV[i])
  local stands = lease and string.match(lease, '^(%d+):') == ARGV[i + 1]
  if stands and not redis.call('ZSCORE', KEYS[1], ARGV[i + 2]) then
    redis.call('HDEL', KEYS[2], ARGV[i])
    stands = false
  end
  out[#out + 1] = stands and 0 or 1
end
return out
"""

CACHE_RUNNING = """
-- KEYS: leases, then each job's cache. ARGV: id, text and seconds for each. Skips finished jobs.
for i = 2, #KEYS do
  local a = (i - 2) * 3 + 1
  if redis.call('HEXISTS', KEYS[1], ARGV[a]) == 1 then redis.call('SETEX', KEYS[i], ARGV[a + 2],
    ARGV[a + 1]) end
end
return 1
"""

RESCORE = (
    _EVEN_IF_FULL
    + """
-- KEYS: queue. ARGV: score, member, ... Members dequeued meanwhile are not added back.
for i = 1, #ARGV, 2 do redis.call('ZADD', KEYS[1], 'XX', ARGV[i], ARGV[i + 1]) end
return 1
"""
)

DROP = """
-- KEYS: set, list, leases. ARGV: member, entry, job id of a lease to delete. Returns 0 if the member is gone.
if redis.call('ZREM', KEYS[1], ARGV[1]) == 0 then return 0 end
redis.call('RPUSH', KEYS[2], ARGV[2])
redis.call('HDEL', KEYS[3], ARGV[3])
return 1
"""

REMOVE_STALE = """
-- KEYS: a queue or the running set, leases, then each job's cache. ARGV: id, member and lease token for each.
-- The cache goes too, or the job would count as known and not be enqueued again.
for i = 3, #KEYS do
  local a = (i - 3) * 3 + 1
  local token = string.match(redis.call('HGET', KEYS[2], ARGV[a]) or '', '^(%d+):')
  if (ARGV[a + 2] == '0' or ARGV[a + 2] == token) and redis.call('ZREM', KEYS[1], ARGV[a + 1]) == 1 then
    redis.call('DEL', KEYS[i])
    if ARGV[a + 2] == token then redis.call('HDEL', KEYS[2], ARGV[a]) end
  end
end
return 1
"""
