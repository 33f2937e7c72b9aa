-- set_configs: sets and removes dynamic configs of all brokers, or of groups.
--
-- `values` is a JSON object: config name -> value, or null to remove the config.
--
-- KEYS     configs versions changes journal
-- OPTIONAL unlogged
-- ARGV     values
-- REST     others_max note
-- RETURNS  version
-- USES     journal allow_when_full keep_note

allow_when_full(configs) -- a shorter retention frees memory
for name, value in pairs(cjson.decode(values)) do
  if value == cjson.null then
    redis.call('HDEL', configs, name)
  else
    redis.call('HSET', configs, name, value)
  end
end
if unlogged then keep_note(unlogged, changes, ARGV[REST], ARGV[REST + 1]) end
return publish_in_journal(journal, versions, changes, '')
