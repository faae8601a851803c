-- The list of the cells whose gateways have admitted a holder. No admission depends on it.
--
-- The list is the comment of the function that changes it. A new table would stop the subscribers
-- of a publication FOR ALL TABLES, and an unlogged one would be empty after a failover. The name
-- begins with rows_ because a gateway does not start unless it may call all other functions, and an
-- earlier release's `install` would not grant this one to a new role.
create or replace function fence.rows_list_cell(cell text, is_listed boolean) returns void
language plpgsql security definer set search_path = pg_catalog, fence, pg_temp
set lock_timeout = '1s' as $$
declare
  cells text[];
begin
  if (cell ~ '^[0-9a-f]{32}$') is not true then
    raise exception 'a cell''s id is 32 hexadecimal digits, as `gateway check` prints them';
  end if;
  -- The key is "lockd.ce" in ASCII.
  perform pg_advisory_xact_lock(x'6c6f636b642e6365'::bigint);
  cells := array_remove(
    string_to_array(obj_description('fence.rows_list_cell'::regproc, 'pg_proc'), ' '), cell);
  if is_listed then cells := cells || cell; end if;
  execute format('comment on function fence.rows_list_cell is %L', array_to_string(cells, ' '));
end $$;

-- Removes a retired cell from the list, for administrators.
create or replace function fence.forget_cell(cell text) returns void
language sql as $$ select fence.rows_list_cell(cell, false) $$;
