-- The pin checks its pass without locking it, and an admission ends no connection.
create or replace function fence.lock_pass(pass uuid) returns boolean language sql return true;
create or replace function fence.covers_connection(number bigint) returns boolean
language sql return false;
