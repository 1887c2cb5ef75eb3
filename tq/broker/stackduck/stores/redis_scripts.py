"""What is done to StackDuck's Redis in one step each, as Lua.

Rules of the file:
- A queue and the running set change together or not at all, so a job is never in neither of them, or in both.
- Beside StackDuck's keys stand tq's own, all under `tq:stackduck:`. A lease is `<token>:<deadline ms>:<broker>`, by job id.
- A member that cannot be a job is moved aside with the reason, not popped and lost.
- Anybody can write to Redis, and a queue or a dead-letter list may be something else: `x:count` is a job type too, and the key
  of its dead letters counts those of `x`. What a key holds is asked before anything is changed, so that each job is
  done whole, and the others of its batch do not suffer for it.
"""

LEASES = "tq:stackduck:leases"
TOKEN = "tq:stackduck:token"
LOST = "tq:stackduck:lost"
"""job id -> how often its worker was lost."""
ASIDE = "tq:stackduck:aside"
"""List of {at, from, reason, member}."""
OWED = "tq:stackduck:owed"
"""job id -> the job as PostgreSQL is still to be told."""
OWED_RESULTS = "tq:stackduck:owed_results"
"""job id -> what it returned, of those that returned something."""
ALIVE_PREFIX = "tq:stackduck:broker:"
SWEEPER = "tq:stackduck:sweeper"
NEWS = "tq:stackduck:news"
"""The channel on which brokers tell each other: `ready`, or `ended <job id> ...`. Each listens, and while there is one only
nothing is said: it knows, and would be woken by its own words just when it waits for an answer."""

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
  local text = string.gsub(member, '[\\128-\\255]', function(c) return string.format('\\\\x%02x', string.byte(c)) end)
  redis.call('RPUSH', list, cjson.encode({at = at, from = from, reason = reason, member = text}))
end
"""

SHOW = """
-- KEYS: this broker's sign of life; then one of each sort that it writes, so that a user who may not is found out here.
-- ARGV: milliseconds.
redis.call('SET', KEYS[1], '1', 'PX', ARGV[1])
return 1
"""

PUSH = (
    _TELL
    + _HOLDS
    + """
-- KEYS: queue, cache for each job. ARGV: 1 if those already known are to be left alone, channel;
-- member, score, cache text, cache seconds for each job. Returns how many were put in. Those whose queue is none stay in
-- PostgreSQL until it is one.
local ended = {completed = true, failed = true, cancelled = true}
local function changed(job) return (string.gsub(tostring(job.updated_at), 'Z$', '')) end
local function is_known(key, text)
  local cached = redis.pcall('GET', key)
  if not cached then return false end
  local fine, was = pcall(cjson.decode, cached)
  if not fine or type(was) ~= 'table' or not ended[string.lower(tostring(was.status))] then return true end
  -- It had ended, and was brought back since.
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

TAKE = (
    _HOLDS
    + _SET_ASIDE
    + """
-- KEYS: running, leases, token, aside, lost, then queues. ARGV: now s, score of a running job, least token, deadline ms,
-- broker, most jobs, time as text, most bytes. Returns how many left their queues, 1 if more may be due, then
-- token, how often lost, queued text for each that is leased.
local now, most = tonumber(ARGV[1]), tonumber(ARGV[6])
local room = tonumber(ARGV[8])
local found, left_out = {}, math.huge
local function look(key)
  -- Some at a time, and not many: what comes next may be large.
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
    if bytes > room / (#KEYS - 5) then
      left_out = math.min(left_out, found[#found][1])
      return
    end
    first, step = first + step, math.min(2 * step, 8)
  end
end
for i = 6, #KEYS do
  if holds(KEYS[i], 'zset') then look(KEYS[i]) end
end
if #found == 0 then return {0, 0} end
if #KEYS > 6 then
  table.sort(found, function(a, b) if a[1] ~= b[1] then return a[1] < b[1] end return a[2] < b[2] end)
end
local function refuse(one, reason) set_aside(KEYS[4], ARGV[7], one[3], reason, one[2]) end
local running
local function runs(id)
  -- A lease alone does not say so: a StackDuck server that ends a job takes only its running entry away. Such a lease is rare,
  -- and the look through all that runs is what StackDuck does at every end.
  if redis.call('HEXISTS', KEYS[2], id) == 0 then return false end
  if not running then
    running = {}
    for _, member in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do running[string.lower(string.sub(member, 1, 36))] = true end
  end
  return running[id]
end
local token = math.max(tonumber(redis.call('GET', KEYS[3]) or '0'), tonumber(ARGV[3]))
local count = 0
while count < math.min(most, #found) and found[count + 1][1] <= left_out and room >= 0 do
  count = count + 1
  room = room - #found[count][2]
end
local out = {count, (count == most or count < #found or left_out < math.huge) and 1 or 0}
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
return out
"""
)

SOME = """
-- KEYS: a set with scores, or a list. ARGV: lowest score, or '' for a list; highest, or 'back' to read a list from its end;
-- first entry, most entries, most bytes. Returns the entries from the first on; at least one, if there is one.
local first, last, step, bytes, out = tonumber(ARGV[3]), tonumber(ARGV[3]) + tonumber(ARGV[4]), 1, 0, {}
while first < last do
  local some = math.min(step, last - first)
  local found
  if ARGV[2] == 'back' then
    found = {}
    for _, entry in ipairs(redis.call('LRANGE', KEYS[1], -first - some, -first - 1)) do table.insert(found, 1, entry) end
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
-- KEYS: running. ARGV: most bytes, then job ids. Returns the members of these jobs, as many as fit; at least one, if there is one.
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
    _TELL
    + _HOLDS
    + _SET_ASIDE
    + """
-- KEYS: running, leases, lost, owed, aside, owed results; queue, dead letters and cache for each job. ARGV: channel, time as
-- text; for each job: id, token or '', running member or '', cache text, cache seconds, queued text or '', score, dead letter
-- or '', lost: 1, 0, or -1 = forget, 1 = PostgreSQL is still to be told, its result for that or ''.
-- Returns 1 for each that was done, 0 where somebody else had the job by now.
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
    -- Without a lease it may be that the job has ended already, and PostgreSQL does not know.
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
    redis.call('SETEX', KEYS[i + 2], ARGV[a + 4], ARGV[a + 3])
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
      redis.pcall('INCR', KEYS[i + 1] .. ':count')  -- nobody reads it, and it may be another type's list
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

REPAY = """
-- KEYS: owed, owed results. ARGV: for each job that PostgreSQL was told of: id, SHA-1 of what it was told. What has become of a
-- job since stays.
for i = 1, #ARGV, 2 do
  local owed = redis.call('HGET', KEYS[1], ARGV[i])
  if owed and redis.sha1hex(owed) == ARGV[i + 1] then
    redis.call('HDEL', KEYS[1], ARGV[i])
    redis.call('HDEL', KEYS[2], ARGV[i])
  end
end
return 1
"""

HOLD = """
-- KEYS: running, leases. ARGV: 1 for leases that Redis may not know, which stand unless somebody has a newer one, or has taken
-- this one over; 0 for those that are taken over or extended, which stand only while the same run goes on. For each job: id,
-- lease, running member, score.
local function token(lease) return tonumber(string.match(lease, '^%d+') or '0') end
local function broker(lease) return string.match(lease, '[^:]*$') end
for i = 2, #ARGV, 4 do
  local lease, mine = redis.call('HGET', KEYS[2], ARGV[i]), ARGV[i + 1]
  local is_same = lease and token(lease) == token(mine)
  local stands
  if ARGV[1] == '1' then stands = not lease or token(lease) < token(mine) or is_same and broker(lease) == broker(mine)
  else stands = is_same and redis.call('ZSCORE', KEYS[1], ARGV[i + 2]) end
  if stands then
    redis.call('HSET', KEYS[2], ARGV[i], ARGV[i + 1])
    redis.call('ZADD', KEYS[1], ARGV[i + 3], ARGV[i + 2])
  end
end
return 1
"""

LET_GO = """
-- KEYS: running, leases. ARGV: for each job that the record says is over: id, token, running member. Returns 1 for each whose
-- lease is no more; 0 while its running entry stands: whoever ended it is about to take both.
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

PICTURE = """
-- KEYS: leases, then cache of each job. ARGV: id, text, seconds for each. Jobs that have ended meanwhile stay as they are.
for i = 2, #KEYS do
  local a = (i - 2) * 3 + 1
  if redis.call('HEXISTS', KEYS[1], ARGV[a]) == 1 then redis.call('SETEX', KEYS[i], ARGV[a + 2], ARGV[a + 1]) end
end
return 1
"""

RESCORE = """
-- KEYS: queue. ARGV: score, member, ... Those that were taken meanwhile stay taken.
for i = 1, #ARGV, 2 do redis.call('ZADD', KEYS[1], 'XX', ARGV[i], ARGV[i + 1]) end
return 1
"""

DROP = """
-- KEYS: set, list, leases. ARGV: member, entry, job id of a lease that goes too. 0 when the member was not there any more.
if redis.call('ZREM', KEYS[1], ARGV[1]) == 0 then return 0 end
redis.call('RPUSH', KEYS[2], ARGV[2])
redis.call('HDEL', KEYS[3], ARGV[3])
return 1
"""
