-- commit_time: returns the commit time of a stored offset.
local function parse_commit_time(entry)
  local _, _, _, time = unpack(cjson.decode(entry))
  return time
end
