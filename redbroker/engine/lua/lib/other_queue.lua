-- other_queue: whether the stored job belongs to another queue. Any producer can write its id into a header.
local OTHER_QUEUE = -1

local function is_of_other_queue(result, queue)
  return queue ~= '' and (redis.call('HGET', result, 'queue') or queue) ~= queue
end
