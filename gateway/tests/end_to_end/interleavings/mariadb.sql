-- The table that the holders write, and the procedures that the rewritten fence calls.
create table writes (id int auto_increment primary key, token int) engine = InnoDB;
create database explore;

-- Reports a pause, and waits until the test releases the user lock with the pause's number.
create procedure explore.pause(label text)
if @pauses is not null and is_free_lock('no pauses') then
  set @pauses = @pauses + 1;
  select 'pause', label;
  do get_lock(concat(connection_id(), '.', @pauses), 3600),
    release_lock(concat(connection_id(), '.', @pauses));
end if;

create procedure explore.disconnect(p bigint unsigned)
begin
  declare exit handler for 1094 begin end;
  loop
    kill connection p;
    do sleep(0.0005);
  end loop;
end;

-- Stands in for KILL CONNECTION. Only the second call for a connection takes effect. As KILL does,
-- it raises error 1094 if the connection is gone.
create procedure explore.kill(p bigint unsigned)
if @victim = p or p not in (select id from information_schema.processlist) then
  kill connection p;
  call explore.disconnect(p);
else
  set @victim = p;
end if
