-- Describes the installed fence in the setting fence.report, for `gateway setup`. The fence may be
-- missing or damaged, or come from any release.
do $lockd$
declare
  own regnamespace := to_regnamespace('fence');
  version int := substring(obj_description(own, 'pg_namespace')
    from '^lockd fence, version ([0-9]{1,6})');
  revision int := (select max(substring(p.prosrc from '-- revision ([0-9]{1,6})')::int)
    from pg_proc p where p.pronamespace = own and p.proname = 'is_guarded');
  has_rules boolean := exists (select from pg_trigger g join pg_proc p on p.oid = g.tgfoid
    where g.tgname = 'fence_guard' and p.pronamespace = own);
  observes boolean := false;
  highest bigint;
begin
  -- Call nothing in a user's schema of the same name.
  if version is not null or exists (
    select from pg_namespace n where n.oid = own and n.nspowner = to_regrole('fence_owner'))
  then
    if to_regprocedure('fence.rules()') is not null then
      has_rules := has_rules or fence.rules() <> '[]';
    end if;
    if to_regprocedure('fence.observes()') is not null then
      observes := fence.observes();
    end if;
    if to_regclass('fence.hw') is not null then
      select max(h.token) into highest from fence.hw h;
    end if;
    if to_regclass('fence.floor') is not null then
      select greatest(highest, max(f.floor)) into highest from fence.floor f;
    end if;
  end if;
  perform set_config('fence.report', json_build_array(has_rules, observes, version,
    coalesce(revision, 1), greatest(highest, 0))::text, true);
end $lockd$;
