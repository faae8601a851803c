//! Finds the keys that a command writes, and the commands that the data fence forbids. Pure.
//!
//! The commands of Redis 8 and Valkey 9 are listed here, because some providers block `COMMAND`.
//! The server's own description adds newer commands and those of modules. Any other is refused.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use crate::wire::commands::Command;
use crate::wire::request::Request;

/// The effect of a request on the server's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect<'a> {
    None,
    Writes(Vec<&'a [u8]>),
    /// A script, with its declared keys. It may write others too.
    Script(Vec<&'a [u8]>),
    /// The command administers the server, or writes keys that it does not name.
    Forbidden,
    Unknown,
}

/// The positions of a command's written keys among its words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keys {
    None,
    /// The command writes a range of keys, given by the first position, the last one (negative:
    /// counted from the end), and the step.
    Range(usize, i64, usize),
    /// The command's argument at this position is the number of written keys, which follow it with
    /// this step.
    Counted(usize, usize),
    Script,
    /// The command writes the key that follows each `STORE` or `STOREDIST`.
    Stored,
    /// The command is `XREADGROUP`, which writes the streams that it names.
    Streams,
    Forbidden,
}

const BUILT_IN: &[(Keys, &str)] = &[
    (
        Keys::None,
        "acl|whoami auth bitcount bitfield_ro bitpos client command config|get dbsize discard dump \
         echo eval_ro evalsha_ro exec exists expiretime fcall_ro function geodist geohash geopos \
         georadius_ro georadiusbymember_ro geosearch get getbit getrange hello hexists hget \
         hgetall hkeys hlen hmget hrandfield hscan hstrlen hvals info keys lastsave latency lcs \
         lindex llen lolwut lpos lrange memory mget module|list multi object pexpiretime pfcount \
         ping psubscribe pttl publish pubsub punsubscribe quit randomkey readonly readwrite reset \
         role scan scard script sdiff select sinter sintercard sismember slowlog smembers \
         smismember sort_ro spublish srandmember sscan ssubscribe strlen subscribe substr sunion \
         sunsubscribe time touch ttl type unsubscribe unwatch wait waitaof watch xinfo xlen \
         xpending xrange xread xrevrange zcard zcount zdiff zinter zintercard zlexcount zmscore \
         zrandmember zrange zrangebylex zrangebyscore zrank zrevrange zrevrangebylex \
         zrevrangebyscore zrevrank zscan zscore zunion",
    ),
    (
        Keys::Range(1, 1, 1),
        "append bitfield decr decrby expire expireat geoadd geosearchstore getdel getex getset \
         hdel hincrby hincrbyfloat hmset hset hsetnx incr incrby incrbyfloat linsert lpop lpush \
         lpushx lrem lset ltrim move persist pexpire pexpireat pfadd pfmerge psetex restore rpop \
         rpush rpushx sadd sdiffstore set setbit setex setnx setrange sinterstore spop srem \
         sunionstore xack xadd xautoclaim xclaim xdel xsetid xtrim zadd zdiffstore zincrby \
         zinterstore zpopmax zpopmin zrangestore zrem zremrangebylex zremrangebyrank \
         zremrangebyscore zunionstore",
    ),
    // Commands of Redis 7.4 and newer, and of Valkey.
    (
        Keys::None,
        "asking clusterscan digest hexpiretime hpexpiretime hpttl httl vcard vdim vemb vgetattr \
         vinfo vismember vlinks vrandmember vrange vsim",
    ),
    (
        Keys::Range(1, 1, 1),
        "delex delifeq hexpire hexpireat hgetdel hgetex hpersist hpexpire hpexpireat hsetex vadd \
         vrem vsetattr xackdel xcfgset xdelex",
    ),
    (
        Keys::Range(1, 2, 1),
        "blmove brpoplpush lmove rename renamenx rpoplpush smove",
    ),
    (Keys::Range(2, 2, 1), "bitop copy xgroup"),
    (Keys::Range(1, -1, 1), "del unlink"),
    (Keys::Range(1, -1, 2), "mset msetnx"),
    (Keys::Range(1, -2, 1), "blpop brpop bzpopmax bzpopmin"),
    (Keys::Counted(1, 1), "lmpop zmpop"),
    (Keys::Counted(2, 1), "blmpop bzmpop"),
    (Keys::Counted(1, 2), "msetex"),
    (Keys::Script, "eval evalsha fcall"),
    (Keys::Stored, "georadius georadiusbymember sort"),
    (Keys::Streams, "xreadgroup"),
    // These commands are forbidden. Among them, `CLIENT REPLY`, `MONITOR` and `SCRIPT DEBUG` would
    // hide which reply answers which command.
    (
        Keys::Forbidden,
        "acl bgrewriteaof bgsave client|kill client|pause client|reply client|unpause cluster \
         config debug failover flushall flushdb migrate module monitor pfdebug psync replconf \
         replicaof restore-asking save script|debug shutdown slaveof swapdb sync",
    ),
];

/// Commands, and subcommands such as `client|kill`, by their lowercase names.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table(HashMap<Vec<u8>, Keys>);

static KNOWN: LazyLock<Table> = LazyLock::new(|| {
    let entries = BUILT_IN.iter().flat_map(|(keys, names)| {
        let names = names.split(' ');
        names.map(|name| (name.as_bytes().to_vec(), *keys))
    });
    Table(entries.collect())
});

/// Maximum length of the name of a command or subcommand, in bytes.
const NAME_BYTES_MAX: usize = 64;

impl Table {
    /// Builds the table of the commands that a server describes.
    pub(crate) fn of(commands: &[Command]) -> Table {
        let entry = |command: &Command| {
            let keys = match command.fixed_keys {
                _ if command.is_in("admin") => Keys::Forbidden,
                _ if !command.may_write() => Keys::None,
                Some((first, last, step)) => Keys::Range(first, last, step),
                None => match command.counted_keys() {
                    Some((at, step)) => Keys::Counted(at, step),
                    None => Keys::Forbidden,
                },
            };
            (command.name.as_bytes().to_vec(), keys)
        };
        let is_new = |command: &&Command| !KNOWN.0.contains_key(command.name.as_bytes());
        let new = commands.iter().filter(is_new);
        Table(
            new.filter(|it| !it.is_container(commands))
                .map(entry)
                .collect(),
        )
    }

    pub(crate) fn effect<'a>(&self, request: &'a Request) -> Effect<'a> {
        let Some(keys) = KNOWN.find(request).or_else(|| self.find(request)) else {
            return Effect::Unknown;
        };
        let count = request.len();
        let words = |at: Range<usize>, step: usize| {
            let present = (at.start..at.end.min(count)).step_by(step.max(1));
            present.map(|at| request.word(at)).collect()
        };
        // A key count that cannot be parsed is treated as zero, because the server rejects such a
        // command anyway.
        let counted = |at: usize, step: usize| {
            let keys = request.number::<usize>(at).unwrap_or(0);
            words(
                at + 1..keys.saturating_mul(step).saturating_add(at + 1),
                step,
            )
        };
        match keys {
            Keys::None => Effect::None,
            Keys::Forbidden => Effect::Forbidden,
            Keys::Range(first, last, step) => {
                let from_end = usize::try_from(last.unsigned_abs()).unwrap_or(usize::MAX);
                let end = match last < 0 {
                    true => (count + 1).saturating_sub(from_end),
                    false => from_end.saturating_add(1),
                };
                Effect::Writes(words(first..end, step))
            }
            Keys::Counted(at, step) => Effect::Writes(counted(at, step)),
            Keys::Script => Effect::Script(counted(2, 1)),
            Keys::Stored => {
                let stores = |at: &usize| request.is(*at, "store") || request.is(*at, "storedist");
                let places = (2..count.saturating_sub(1)).filter(stores);
                Effect::Writes(places.map(|at| request.word(at + 1)).collect())
            }
            Keys::Streams => match group_read(request) {
                Some((first, _)) => Effect::Writes(words(first..first + (count - first) / 2, 1)),
                // If `XREADGROUP` has an unknown option, assume that any of its words may name a
                // written stream.
                None => Effect::Writes(words(1..count, 1)),
            },
        }
    }

    fn find(&self, request: &Request) -> Option<Keys> {
        let short = |at: usize| Some(request.word(at)).filter(|it| it.len() <= NAME_BYTES_MAX);
        let (name, subcommand) = (short(0)?, short(1).unwrap_or_default());
        if name.contains(&b'|') {
            return None;
        }
        let mut both = [name, b"|", subcommand].concat();
        both.make_ascii_lowercase();
        let keys = self.0.get(&both);
        keys.or_else(|| self.0.get(both.get(..name.len())?))
            .copied()
    }
}

/// Returns the timeout of a command that waits for data and then writes. Zero means for ever.
pub(crate) fn blocking_timeout(request: &Request) -> Option<Duration> {
    let at = timeout_position(request)?;
    match request.is(0, "xreadgroup") {
        true => request.number(at).map(Duration::from_millis),
        false => Duration::try_from_secs_f64(request.number(at)?).ok(),
    }
}

/// Returns the position of the timeout among the words of a command that waits and then writes.
pub(super) fn timeout_position(request: &Request) -> Option<usize> {
    const TIMEOUT_IS_LAST: [&str; 6] = [
        "blmove",
        "blpop",
        "brpop",
        "brpoplpush",
        "bzpopmax",
        "bzpopmin",
    ];
    if TIMEOUT_IS_LAST.iter().any(|name| request.is(0, name)) {
        Some(request.len() - 1)
    } else if request.is(0, "blmpop") || request.is(0, "bzmpop") {
        Some(1)
    } else if request.is(0, "xreadgroup") {
        group_read(request)?.1
    } else {
        None
    }
}

/// Parses the options of `XREADGROUP`. Returns the positions of the first stream and the timeout.
fn group_read(request: &Request) -> Option<(usize, Option<usize>)> {
    const OPTIONS: [(&str, usize); 5] = [
        ("group", 2),
        ("count", 1),
        ("block", 1),
        ("claim", 1),
        ("noack", 0),
    ];
    let (mut at, mut timeout) = (1, None);
    while !request.is(at, "streams") {
        let (option, arguments) = OPTIONS.iter().find(|(name, _)| request.is(at, name))?;
        if *option == "block" {
            timeout = Some(at + 1);
        }
        at += 1 + arguments;
    }
    Some((at + 1, timeout))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(line: &str) -> Request {
        Request::of(line.split(' ').map(str::as_bytes))
    }

    #[test]
    fn written_keys_are_found_wherever_they_stand() {
        for (line, written) in [
            ("SeT a b", "a"),
            ("set", ""),
            ("mset a 1 b 2", "a b"),
            ("msetex 2 a 1 b 2 ex 10", "a b"),
            ("delifeq a 1", "a"),
            ("copy a b", "b"),
            ("blpop a b 0", "a b"),
            ("blpop", ""),
            ("blmpop 0 2 a b left", "a b"),
            ("lmpop 18446744073709551615 a", "a"),
            ("sort a", ""),
            ("sort a store get store b", "get b"),
            ("georadius a 0 0 1 m store b storedist c", "b c"),
            ("xreadgroup count 1 group g streams streams a b > >", "a b"),
            ("xreadgroup new a", "new a"),
        ] {
            let keys = written.split_terminator(' ').map(str::as_bytes).collect();
            let request = request(line);
            assert_eq!(Table::default().effect(&request), Effect::Writes(keys));
        }
    }

    #[test]
    fn a_subcommand_overrides_its_command() {
        for (line, effect) in [
            ("client setname x", Effect::None),
            ("CLIENT Kill id 1", Effect::Forbidden),
            ("config get x", Effect::None),
            ("config set x y", Effect::Forbidden),
            ("config|get x", Effect::Unknown),
            ("json.set a $ 1", Effect::Unknown),
        ] {
            assert_eq!(Table::default().effect(&request(line)), effect, "{line}");
        }
    }

    #[test]
    fn blocking_writes_have_a_timeout() {
        for (line, millis) in [
            ("brpop a b 1.5", Some(1500)),
            ("bzmpop 0 1 a min", Some(0)),
            ("xreadgroup group block c block 20 streams a >", Some(20)),
            ("xreadgroup group block 20 streams a >", None),
            ("blpop a -1", None),
            ("lpop a 1", None),
        ] {
            let timeout = blocking_timeout(&request(line));
            assert_eq!(timeout, millis.map(Duration::from_millis), "{line}");
        }
    }
}
