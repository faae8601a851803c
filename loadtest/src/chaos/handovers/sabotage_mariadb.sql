-- An admission waits for no registration, and ends no connection.
create or replace definer = fence_owner@localhost function fence.is_binding(p_number bigint)
  returns boolean deterministic no sql sql security definer return false
