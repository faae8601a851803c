-- Finds rows of fence.held without reading deleted ones. An open snapshot, as of a backup, keeps
-- every deleted row in both indexes. InnoDB reads those that match a search, and a search for a
-- range also reads on to the next live row. So admissions, releases and the poll search only for
-- equality: by lock and token, or by the whole primary key, with the lock from fence.listed. The
-- keys of that table repeat, so a new row takes the place of a deleted one. "+ 0" keeps the
-- optimiser from turning an inequality into a range.
--
-- fence.listed names all locks of a connection if fence.held has the one at its place 1. Otherwise
-- a procedure from before version 7 has registered the connection.

-- Returns the token below p_token under which connections may still write, or NULL. There is only
-- one: a connection is registered under the mark's `drained`, which rises only when the others have
-- been shut out. A `drained` of 0 is unknown, because a mark below the floor may be missing.
create or replace definer = fence_owner@localhost procedure fence.find_older(
    p_lock varbinary(256), p_drained bigint, p_token bigint, out older bigint)
  reads sql data sql security definer
begin
  if p_drained > 0 then
    set older = if(p_drained < p_token, p_drained, null);
  else
    select max(h.token + 0) into older from fence.held h force index (held_lock)
     where h.lck = p_lock and h.token + 0 < p_token;
  end if;
end
//

-- Deletes a connection's tickets. The caller has locked its row in fence.session, whose sequence
-- number is p_base.
create or replace definer = fence_owner@localhost procedure fence.drop_tickets(
    p bigint unsigned, p_base bigint)
  modifies sql data sql security definer
begin
  delete h from fence.listed l force index (primary)
    straight_join fence.held h force index (primary) on h.connection = p and h.lck = l.lck
   where l.connection = p;
  if row_count() = 0 then delete from fence.held where connection = p; end if;
  delete from fence.listed where connection = p;
  delete from fence.added where connection = p and base = p_base;
end
//

-- Returns the last place of a connection in fence.listed. First lists its locks, if an earlier
-- version has registered them.
create or replace definer = fence_owner@localhost procedure fence.complete_list(
    p bigint unsigned, out last_place int)
  modifies sql data sql security definer
begin
  declare found int;
  declare is_locked boolean default false;
  each_look: loop
    select count(*) into found from fence.listed l force index (primary)
      straight_join fence.held h force index (primary) on h.connection = p and h.lck = l.lck
     where l.connection = p and l.place = 1;
    if found > 0 or is_locked then leave each_look; end if;
    -- `install` and an admission may both be here, so lock the rows and look again.
    select true, count(*) into is_locked, found from fence.held h force index (primary)
     where h.connection = p for update;
  end loop;
  if found = 0 then
    delete from fence.listed where connection = p;
    insert into fence.listed select p, row_number() over (order by h.lck), h.lck
      from fence.held h force index (primary) where h.connection = p;
  end if;
  select count(*) into last_place from fence.listed l force index (primary) where l.connection = p;
end
//
