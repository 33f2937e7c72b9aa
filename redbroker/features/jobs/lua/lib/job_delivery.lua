-- job_delivery: ties the state of a job to its record, and to the member that has locked that record.
--
-- A delivery has the name of its `record`, the `digest` of its value, and its `holder`: the attempt and the member.
-- Without a `record`, the caller is no delivery. Then nothing is checked.
--
-- If the state does not show that a delivery may change it, the script replies with `ask_partition`. The caller checks
-- the record and its lock (shares/deliveries.py), and repeats the call with `verified`.
--
-- A worker has more rules for a state that is new, of another queue, or has a result. With ONLY_IF_OPEN as `verified`,
-- begin_job and store_result leave such a state alone. So the worker need not read each state before it changes it.
--
-- USES     clock

local OTHER_JOB = -2 -- the reply if the record only has the id of this job
local ONLY_IF_OPEN, NOT_OPEN = -1, -3

-- Returns the fields of a job's state by their names. One that is missing is false.
local function load_job(hash)
  local queue, value, cancel, sent, attempt, until_ms, record, digest, holder, failing = unpack(redis.call(
    'HMGET', hash, 'queue', 'value', 'cancel', 'sent', 'attempt', 'until', 'record', 'digest', 'holder', 'failing'))
  return {
    queue = queue, value = value, cancel = cancel, sent = sent,
    attempt = tonumber(attempt or 0), until_ms = tonumber(until_ms or 0),
    record = record, digest = digest, holder = holder, failing = failing,
  }
end

-- Returns the captures of `pattern`, from the first `name` in the field `sent` on. A search for it would be slower.
local function match_sent(job, name, pattern)
  local position = job.sent and string.find(job.sent, name, 1, true)
  if position then return string.match(job.sent, pattern, position) end
end

-- Returns whether a record with this digest is another job.
local function is_other_job(job, record_digest)
  if record_digest == '' then return false end
  local job_digest = job.digest or match_sent(job, '"digest":"', '"digest":"(%x+)"')
  return job_digest ~= nil and job_digest ~= record_digest
end

-- Returns whether the state shows that this is the record of the job, or names no record.
local function is_own_record(job, record_name)
  if job.record then return job.record == record_name end
  local topic = match_sent(job, '"topic":"', '"topic":"([^"]+)"')
  local partition, offset = match_sent(job, '"partition":', '"partition":(%d+),"offset":(%-?%d+)')
  if not (topic and partition) then return true end
  if offset ~= '-1' then return record_name == topic .. ':' .. partition .. ':' .. offset end
  -- The job has waited beside the log, so its offset is unknown. It is not in the log before its time.
  local is_due = tonumber(string.match(job.sent, '"due_ms":(%d+)') or 0) <= clock()
  return is_due and string.match(record_name, '^(.*):') == topic .. ':' .. partition
end

-- Returns whether the state shows that a delivery has begun the last attempt, and that its lock has not ended.
local function is_running_delivery(job, record_name, record_holder)
  if job.record ~= record_name or job.holder ~= record_holder then return false end
  -- An attempt that has begun without a delivery has stored only its number.
  local is_last = tonumber(string.match(record_holder, '^%d+')) >= job.attempt
  return is_last and job.until_ms > clock()
end

-- Returns the reply that lets the caller check a delivery in its partition.
local function ask_partition(job)
  return {job.record or '', job.sent or '', job.cancel and 1 or 0}
end

-- Stores that the job belongs to this delivery, and any further fields and values. If its record is a new one, no dead
-- letter of it is on its way.
local function bind_delivery(hash, job, record_name, record_digest, record_holder, ...)
  if job.failing and job.record ~= record_name then redis.call('HDEL', hash, 'failing') end
  redis.call('HSET', hash, 'record', record_name, 'digest', record_digest, 'holder', record_holder, ...)
end
