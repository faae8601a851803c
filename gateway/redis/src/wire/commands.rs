//! Parses a server's description of its commands (COMMAND): which ones write, where their keys are,
//! and which module commands demand other rights than they need. Pure.

use super::resp::Value;

/// A command, or a subcommand such as `xgroup|create`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    pub(crate) name: String,
    /// The minimum number of words, including the command's name.
    least: usize,
    /// The command has the flag `write`.
    writes: bool,
    reads: bool,
    of_module: bool,
    pub(crate) categories: Vec<String>,
    keys: Vec<Keys>,
    /// The positions of the command's first and last key and the step between keys, if these
    /// describe all of its keys.
    pub(crate) fixed_keys: Option<(usize, i64, usize)>,
}

/// One key specification of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Keys {
    /// The position of the keys among the command's arguments. `None` if they follow a keyword or
    /// the position is not described.
    at: Option<KeyPosition>,
    /// The server's access list requires write access to these keys.
    wants_writing: bool,
    /// The distance between two of these keys.
    step: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyPosition {
    /// The key is the command's argument at this index.
    Word(usize),
    /// The command has a variable number of keys. Contains the index of their count, and the index
    /// of the first key.
    Counted(usize, usize),
}

/// Module commands that need special access rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unusual {
    /// Read commands that the server denies to a read-only user, such as `VSIM`.
    pub(crate) reads: Vec<Known>,
    /// Write commands outside the category `@write`, such as `VADD`.
    pub(crate) writes: Vec<Known>,
    /// Whether a module has write commands, which may finish asynchronously, such as `VADD .. CAS`.
    pub(crate) writes_late: bool,
}

/// A Redis command and its ACL categories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) name: String,
    pub(crate) categories: Vec<String>,
}

/// Commands that run scripts and functions. They declare their keys as written, but the server
/// checks each call that a script makes.
const JUDGED_BY_CALL: [&str; 3] = ["eval", "evalsha", "fcall"];

/// Parses the reply to COMMAND, and skips malformed entries.
pub(crate) fn parse(answer: &Value) -> Vec<Command> {
    let mut commands = Vec::new();
    if let Value::Array(entries) = answer {
        for entry in entries {
            collect(entry, &mut commands);
        }
    }
    commands
}

/// Adds a command, and its subcommands.
fn collect(entry: &Value, commands: &mut Vec<Command>) {
    let Value::Array(parts) = entry else { return };
    let (Some(name), Some(Value::Number(arity))) =
        (parts.first().and_then(Value::text), parts.get(1))
    else {
        return;
    };
    let words = |at: usize| -> Vec<&str> {
        let list = parts.get(at).map_or(&[][..], Value::items);
        list.iter().filter_map(Value::text).collect()
    };
    let flags = words(2);
    let keys = parts.get(8).map_or(&[][..], Value::items);
    let positive = |number: &i64| usize::try_from(*number).ok().filter(|number| *number > 0);
    let fixed_keys = match parts.get(3..6) {
        Some(
            [
                Value::Number(first),
                Value::Number(last),
                Value::Number(step),
            ],
        ) => {
            let both = positive(first).zip(positive(step));
            both.map(|(first, step)| (first, *last, step))
        }
        _ => None,
    };
    commands.push(Command {
        fixed_keys: fixed_keys.filter(|_| !flags.contains(&"movablekeys")),
        name: name.to_ascii_lowercase(),
        least: usize::try_from(arity.unsigned_abs()).unwrap_or(1),
        writes: flags.contains(&"write"),
        reads: flags.contains(&"readonly"),
        of_module: flags.contains(&"module"),
        categories: words(6)
            .iter()
            .map(|category| category.trim_start_matches('@').to_owned())
            .collect(),
        keys: keys.iter().filter_map(Keys::parse).collect(),
    });
    for subcommand in parts.get(9).map_or(&[][..], Value::items) {
        collect(subcommand, commands);
    }
}

impl Keys {
    /// Parses one key specification of a Redis command. Returns `None` if it describes an argument
    /// that is not a key, such as a shard channel.
    fn parse(specification: &Value) -> Option<Keys> {
        let flags = specification.member("flags")?.items();
        let has = |name: &str| flags.iter().any(|flag| flag.text() == Some(name));
        if has("not_key") {
            return None;
        }
        let number = |of: Option<&Value>, name: &str| match of?.member("spec")?.member(name)? {
            Value::Number(number) => usize::try_from(*number).ok(),
            _ => None,
        };
        let find = specification.member("find_keys");
        let index = number(specification.member("begin_search"), "index");
        let at = index.map(
            |index| match (number(find, "keynumidx"), number(find, "firstkey")) {
                (Some(count), Some(first)) => KeyPosition::Counted(index + count, index + first),
                _ => KeyPosition::Word(index),
            },
        );
        Some(Keys {
            at,
            step: number(find, "keystep"),
            wants_writing: has("insert") || has("delete") || has("update"),
        })
    }
}

impl Command {
    /// Whether the command may change a key that it names.
    pub(crate) fn may_write(&self) -> bool {
        let is_judged_by_call = JUDGED_BY_CALL.contains(&self.name.as_str());
        let only_watches = self.name == "watch";
        (self.writes || self.names_keys() && !self.reads) && !is_judged_by_call && !only_watches
    }

    pub(crate) fn names_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Whether the command only groups subcommands, which are among `all`.
    pub(crate) fn is_container(&self, all: &[Command]) -> bool {
        let prefix = format!("{}|", self.name);
        all.iter().any(|it| it.name.starts_with(&prefix))
    }

    /// Builds an invocation on `key`, with enough words for the server to find the key. Returns
    /// `None` if the command names no key.
    pub(crate) fn on(&self, key: &str) -> Option<Vec<String>> {
        let mut words: Vec<&str> = self.name.split('|').collect();
        match self.name.as_str() {
            // These commands find their keys after a keyword, or write only with an option.
            "xreadgroup" => words.extend(["GROUP", "g", "c", "STREAMS", key, ">"]),
            "migrate" => words.extend(["h", "1", key, "0", "1"]),
            "bitfield" => words.extend([key, "SET", "u8", "0", "1"]),
            "sort" => words.extend([key, "STORE", key]),
            "georadius" => words.extend([key, "0", "0", "1", "m", "STORE", key]),
            "georadiusbymember" => words.extend([key, "m", "1", "m", "STORE", key]),
            _ => {
                let places: Vec<KeyPosition> =
                    self.keys.iter().filter_map(|keys| keys.at).collect();
                let ends = places.iter().map(|place| match place {
                    KeyPosition::Word(at) | KeyPosition::Counted(_, at) => at + 1,
                });
                // Build the command's shortest form, in which the server's access check may miss a
                // key. Modules need not declare their arity.
                let least = match self.least {
                    0 | 1 => ends.max()?,
                    least => ends.min()?.max(least),
                };
                // Limit the number of arguments, because the arity may come from a module and be
                // arbitrarily large.
                words.resize(least.min(WORDS_MAX).max(words.len()), key);
                for place in places {
                    if let KeyPosition::Counted(count, _) = place
                        && let Some(word) = words.get_mut(count)
                    {
                        *word = "1";
                    }
                }
            }
        }
        Some(words.into_iter().map(str::to_owned).collect())
    }

    /// Returns the position of the number of keys and the step between them, if all keys of the
    /// command directly follow that number.
    pub(crate) fn counted_keys(&self) -> Option<(usize, usize)> {
        let [keys] = self.keys.as_slice() else {
            return None;
        };
        match (keys.at?, keys.step?) {
            (KeyPosition::Counted(at, first), step @ 1..) if first.checked_sub(at) == Some(1) => {
                Some((at, step))
            }
            _ => None,
        }
    }

    pub(crate) fn is_in(&self, category: &str) -> bool {
        self.categories.iter().any(|of| of == category)
    }

    fn known(&self) -> Known {
        Known {
            name: self.name.clone(),
            categories: self.categories.clone(),
        }
    }
}

/// Returns commands that write `key`, but in which the server may check another key, such as
/// `free`.
pub(crate) fn misread(key: &str, free: &str) -> [Vec<String>; 4] {
    let lines = [
        format!("georadius {key} 0 0 1 m STORE {free} STORE {key}"),
        format!("georadiusbymember {key} m 1 m STORE {free} STORE {key}"),
        format!("sort {key} STORE get STORE {key}"),
        format!("xreadgroup COUNT 1 GROUP g streams STREAMS {key} >"),
    ];
    // Splitting at spaces is safe, because no configured key contains a space.
    lines.map(|line| line.split(' ').map(str::to_owned).collect())
}

/// Maximum number of words in a command that is built for `ACL DRYRUN`.
const WORDS_MAX: usize = 64;

impl Unusual {
    pub(crate) fn of(commands: &[Command]) -> Unusual {
        let known = |is: &dyn Fn(&&Command) -> bool| {
            let mut known: Vec<_> = commands.iter().filter(is).map(Command::known).collect();
            known.sort_by(|a, b| a.name.cmp(&b.name));
            known
        };
        Unusual {
            reads: known(&|command| {
                let wants_writing = command.keys.iter().any(|keys| keys.wants_writing);
                command.reads && !command.writes && (wants_writing || !command.is_in("read"))
            }),
            writes: known(&|command| command.may_write() && !command.is_in("write")),
            writes_late: commands.iter().any(|of| of.of_module && of.may_write()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::resp;

    /// Builds an entry of COMMAND: name, arity, flags, categories, and key specifications as `index
    /// flags..`, or as `index count first flags..` for counted keys.
    fn entry(name: &str, arity: i64, flags: &str, categories: &str, keys: &[&str]) -> Value {
        let text = |text: &str| Value::Text(text.as_bytes().to_vec());
        let list = |words: &str| Value::Array(words.split_whitespace().map(text).collect());
        let of = |pairs: Vec<(&str, Value)>| {
            Value::Array(pairs.into_iter().flat_map(|(n, v)| [text(n), v]).collect())
        };
        let number = |word: &str| Value::Number(word.parse().unwrap());
        let specification = |keys: &&str| {
            let words: Vec<&str> = keys.split(' ').collect();
            let numbers = words.iter().take_while(|word| word.parse::<i64>().is_ok());
            let (numbers, flags) = words.split_at(numbers.count());
            let find = match numbers {
                [_, count, first] => {
                    let step = ("keystep", Value::Number(2));
                    vec![
                        ("keynumidx", number(count)),
                        ("firstkey", number(first)),
                        step,
                    ]
                }
                _ => vec![("lastkey", Value::Number(0))],
            };
            let begin = numbers.first().map(|at| ("index", number(at)));
            of(vec![
                ("flags", list(&flags.join(" "))),
                (
                    "begin_search",
                    of(vec![("spec", of(begin.into_iter().collect()))]),
                ),
                ("find_keys", of(vec![("spec", of(find))])),
            ])
        };
        let none = || Value::Number(0);
        Value::Array(vec![
            text(name),
            Value::Number(arity),
            list(flags),
            none(),
            none(),
            none(),
            list(categories),
            Value::Array(Vec::new()),
            Value::Array(keys.iter().map(specification).collect()),
            Value::Array(Vec::new()),
        ])
    }

    fn one(entry: Value) -> Command {
        parse(&Value::Array(vec![entry])).remove(0)
    }

    #[test]
    fn a_dry_run_has_the_words_its_command_needs() {
        let words = |entry| one(entry).on("k").map(|words| words.join(" "));
        let write = "@write @slow";
        for (entry, asked) in [
            (
                entry("SET", -3, "write", write, &["1 RW update"]),
                Some("set k k"),
            ),
            // Modules typically declare neither an arity nor a category.
            (
                entry("VADD", -1, "write", "", &["1 RW update"]),
                Some("vadd k"),
            ),
            (
                entry("msetex", -4, "write", write, &["1 0 1 OW update"]),
                Some("msetex 1 k k"),
            ),
            (
                entry(
                    "zunionstore",
                    -4,
                    "write",
                    write,
                    &["1 OW update", "2 0 1 RO access"],
                ),
                Some("zunionstore k 1 k"),
            ),
            // Expect `pfmerge k` rather than `pfmerge k k`: only in the shorter form does the
            // server's access check miss the key.
            (
                entry(
                    "pfmerge",
                    -2,
                    "write",
                    write,
                    &["1 RW insert", "2 RO access"],
                ),
                Some("pfmerge k"),
            ),
            (
                entry("xgroup|create", -5, "write", write, &["2 RW insert"]),
                Some("xgroup create k k k"),
            ),
            (entry("flushall", -1, "write", write, &[]), None),
        ] {
            assert_eq!(words(entry).as_deref(), asked);
        }
        let endless = one(entry("x", i64::MIN, "write", "", &["9999999999 RW"]));
        assert_eq!(endless.on("k").unwrap().len(), WORDS_MAX);
    }

    #[test]
    fn module_commands_are_classified_by_their_flags() {
        let commands = parse(&Value::Array(vec![
            entry("get", 2, "readonly fast", "@read @fast", &["1 RO access"]),
            entry("set", -3, "write", "@write @slow", &["1 RW update"]),
            entry("eval", -3, "noscript", "@scripting", &["2 0 1 RW update"]),
            entry("watch", -2, "noscript", "@transaction", &["1 RO"]),
            entry("spublish", 3, "pubsub", "@pubsub", &["1 not_key"]),
            entry("VSIM", -1, "readonly", "", &["1 RW access update"]),
            entry("VADD", -1, "write", "", &["1 RW access update"]),
            // The key specification of `json.set` demands neither read nor write access.
            entry("json.set", -4, "write", "@json", &["1"]),
            entry("my.put", -2, "", "", &["1 RW"]),
        ]));
        let unusual = Unusual::of(&commands);
        let names = |known: &[Known]| {
            let names: Vec<_> = known.iter().map(|known| known.name.clone()).collect();
            names.join(" ")
        };
        assert_eq!(names(&unusual.reads), "vsim");
        assert_eq!(names(&unusual.writes), "json.set my.put vadd");
        assert!(!unusual.writes_late);
        for (flags, writes_late) in [("readonly module", false), ("write module", true)] {
            let command = one(entry("vadd", -1, flags, "", &["1 RW update"]));
            assert_eq!(Unusual::of(&[command]).writes_late, writes_late);
        }
        let may_write: Vec<_> = commands
            .iter()
            .filter(|command| command.may_write())
            .collect();
        assert_eq!(may_write.len(), 4);
    }

    #[test]
    fn counted_keys_are_reported_only_if_they_are_all_keys() {
        let counted = |keys| one(entry("x", -4, "write", "", keys)).counted_keys();
        assert_eq!(counted(&["1 0 1 OW update"]), Some((1, 2)));
        assert_eq!(counted(&["1 0 2 OW update"]), None);
        assert_eq!(counted(&["1 OW update", "2 0 1 RO access"]), None);
    }

    #[test]
    fn malformed_command_entries_are_skipped() {
        for answer in [
            &b"+OK\r\n"[..],
            b"*2\r\n*0\r\n*2\r\n+x\r\n+y\r\n",
            b"$-1\r\n",
        ] {
            let (value, _) = resp::parse(answer).unwrap().unwrap();
            assert!(parse(&value).is_empty());
        }
    }
}
