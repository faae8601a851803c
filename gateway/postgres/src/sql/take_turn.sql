-- An advisory lock lets only one installation or removal run at a time in a database. Its key is
-- "lockd.in" in ASCII.
do $lockd$ begin
  perform pg_advisory_xact_lock(x'6c6f636b642e696e'::bigint);
exception when lock_not_available then
  raise exception 'another installation is running in this database'
    using errcode = 'lock_not_available';
end $lockd$;
