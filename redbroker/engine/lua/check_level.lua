-- check_level: fails if the caller is too old for the data. It is for processes that do not load the topics.
--
-- KEYS     needs
-- ARGV     level:int
-- RETURNS  ok
-- USES     too_old

return check_data_level(needs, level) or 1
