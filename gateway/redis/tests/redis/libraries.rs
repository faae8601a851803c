//! Task queues and caches behind a Redis gateway: with the manual's `free` setting, each library
//! can write its observed keys without a ticket, and no guarded ones.

use gateway_fixtures::redis::RedisBed;

const MANUAL: &str = include_str!("../../../../docs/gateway/redis.md");

/// Each library's commands, as observed with Redis' MONITOR.
const LIBRARIES: &[(&str, &[&str])] = &[
    (
        "Celery",
        &[
            "SADD celery:_kombu.binding.celery x",
            "LPUSH celery:celery task",
            "BRPOP celery:celery celery:celery\u{6}\u{16}3 1",
            "HSET celery:unacked tag task",
            "ZADD celery:unacked_index 1 tag",
            "SETEX celery:celery-task-meta-1 10 done",
            "LPUSH celery:0c1f.reply.celery.pidbox pong",
            "PUBLISH /0.celery.pidbox ping",
        ],
    ),
    (
        "RQ",
        &[
            "HSET rq:job:1 status queued",
            "RPUSH rq:queue:default 1",
            "LMOVE rq:queue:default rq:queue:default:intermediate LEFT RIGHT",
            "ZADD rq:wip:default 1 1",
            "XADD rq:results:1 * a b",
            "PUBLISH rq:pubsub:1 stop",
        ],
    ),
    (
        "BullMQ",
        &[
            "HSET bull:mail:meta a b",
            "INCR bull:mail:id",
            "XADD bull:mail:events * a b",
            "RPOPLPUSH bull:mail:wait bull:mail:active",
            "BZPOPMIN bull:mail:marker 0.01",
            "EVAL return{redis.call('incr',KEYS[1]..':id'),redis.call('set','bull:mail:1','x')} 1 \
             bull:mail",
        ],
    ),
    (
        "Sidekiq",
        &[
            "SADD queues default",
            "LPUSH queue:default job",
            "BRPOP queue:default queue:low 1",
            "HSET worker-1:4711:0c1f info x",
            "INCRBY stat:processed 1",
            "ZADD schedule 1 job",
        ],
    ),
    (
        "django-redis",
        &[
            "SET cache:1:a 1 EX 60",
            "MGET cache:1:a cache:1:b",
            "SCAN 0 MATCH cache:1:*",
            "UNLINK cache:1:a",
        ],
    ),
];

/// Returns the manual's `free` setting for a library.
fn free(library: &str) -> &'static str {
    let mut rows = MANUAL.lines().filter(|line| line.starts_with("| "));
    let row = rows.find(|row| row.starts_with(&format!("| {library} |")));
    let cell = row.unwrap().split('|').nth(3).unwrap();
    cell.trim().trim_matches('`')
}

#[tokio::test(flavor = "multi_thread")]
async fn each_library_works_with_the_line_of_the_manual() {
    let bed = RedisBed::new().await;
    for (library, commands) in LIBRARIES {
        for free in [free(library), "[\"*\"]"] {
            let settings = bed.settings().with_server(&format!("free = {free}"));
            bed.install(&settings).await;
            let gateway = bed.gateway_of(&settings, |_| {}).await;
            let mut app = bed.app(gateway.address).await;
            for command in *commands {
                let words: Vec<&str> = command.split(' ').collect();
                let said = app.ask(&words).await;
                assert!(!said.starts_with('-'), "{library}: {command}: {said}");
            }
            let late = app.ask(&["SET", "orders:1", "late"]).await;
            assert!(late.starts_with("-FENCED FN002 "), "{late}");
            bed.root().await.ask(&["FLUSHALL"]).await;
        }
    }
}
