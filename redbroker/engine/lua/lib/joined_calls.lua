-- joined_calls: runs a script once for each of several calls. engine/joined_calls.py sends them.
--
-- The keys and the arguments of the calls arrive column by column. Their layout has a character for each column: '='
-- if it has one value for all calls, and '*' if it has one for each. The last three arguments are the number of calls,
-- the layout of the keys, and that of the arguments.

local joined_keys, joined_arguments = KEYS, ARGV
local KEYS, ARGV = {}, {} -- those of the call that runs; they hide the others from the script and its libraries

-- Puts the values that all calls share into `row`. Returns where each other column begins in `values`, by its number.
local function unpack_columns(layout, values, call_count, row)
  local starts = {}
  local position = 1
  for column = 1, #layout do
    row[column] = values[position]
    if string.sub(layout, column, column) == '=' then
      position = position + 1
    else
      starts[column] = position
      position = position + call_count
    end
  end
  return starts
end

-- Returns the replies of all calls, and the indexes of those that have failed, from 0. Their replies are nil.
local function run_joined_calls(run_call)
  local call_count, key_layout, argument_layout = unpack(joined_arguments, #joined_arguments - 2)
  call_count = tonumber(call_count)
  local key_starts = unpack_columns(key_layout, joined_keys, call_count, KEYS)
  local argument_starts = unpack_columns(argument_layout, joined_arguments, call_count, ARGV)
  local replies, failed_indexes = {}, {}
  for index = 0, call_count - 1 do
    for column, start in pairs(key_starts) do KEYS[column] = joined_keys[start + index] end
    for column, start in pairs(argument_starts) do ARGV[column] = joined_arguments[start + index] end
    local has_run, reply = pcall(run_call)
    if not has_run or (type(reply) == 'table' and reply.err) then
      failed_indexes[#failed_indexes + 1] = index
      reply = false
    end
    replies[index + 1] = reply or false -- nil would end the list
  end
  return {replies, failed_indexes}
end
