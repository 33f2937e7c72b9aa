-- tier_adopt: replaces the name of an object that the bucket lacks by that of its rewritten form.
--
-- `adopted` is 0 if the log does not have the old name.
--
-- KEYS     state objects
-- ARGV     topic_id old_name new_name
-- RETURNS  adopted
-- USES     allow_when_full replace_object

if redis.call('HGET', state, 'id') ~= topic_id then return 0 end
allow_when_full(state)
return replace_object(state, objects, old_name, new_name) and 1 or 0
