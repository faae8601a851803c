//! Reports a mistake in the flags, in one line that names the fix.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Whether clap's error is a mistake in the flags, and not a request for help.
pub(super) fn is_mistake(error: &clap::Error) -> bool {
    let help = ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    error.use_stderr() && error.kind() != help
}

/// Explains a parse error. `words` are the program's arguments.
pub(super) fn explain(error: &clap::Error, words: &[OsString]) -> String {
    let text = error.to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    let what = text.split("\n\n").next().unwrap_or(text);
    let what: Vec<&str> = what.split_whitespace().collect();
    let what = what.join(" ");
    match remedy(error, words) {
        Some(remedy) => format!("{what}: {remedy} (see --help)"),
        None => format!("{what} (see --help)"),
    }
}

fn remedy(error: &clap::Error, words: &[OsString]) -> Option<String> {
    let is = |word: &OsString, text: &str| word == text;
    // clap would suggest `lock`, which does the opposite.
    let is_unlock = |word: &OsString| is(word, "unlock") || is(word, "release");
    if words.first().is_some_and(is_unlock) {
        let remedy = "did you mean `break`? `lockd break NAME --reason TEXT` takes a lock from its \
                      holder";
        return Some(remedy.to_owned());
    }
    let invalid = error.get(ContextKind::InvalidArg).and_then(texts);
    if invalid.as_deref() == Some("--pgoptions") {
        let remedy = "a ticket in PGOPTIONS can be lost without a sign, so use --login VARIABLE, \
                      which names the variable with the gateway's URL or the user name, such as \
                      PGUSER";
        return Some(remedy.to_owned());
    }
    let of_lock = words.first().is_some_and(|word| is(word, "lock"));
    if of_lock && !words.iter().any(|word| is(word, "--")) {
        let remedy = "put the command after `--`, as in `lockd lock NAME -- COMMAND`";
        return Some(remedy.to_owned());
    }
    let of_once = words.first().is_some_and(|word| is(word, "once"));
    if of_once && !words.iter().any(|word| is(word, "--")) {
        let remedy = "put the command after `--`, as in `lockd once NAME --cron @daily -- COMMAND`";
        return Some(remedy.to_owned());
    }
    let is_one_field = |word: &OsString| !word.to_string_lossy().contains([' ', '@']);
    let is_unquoted = |pair: &[OsString]| is(&pair[0], "--cron") && is_one_field(&pair[1]);
    if of_once && error.kind() == ErrorKind::UnknownArgument && words.windows(2).any(is_unquoted) {
        return Some("put the expression in quotes, as in --cron '0 3 * * *'".to_owned());
    }
    let is_of_schedule = || {
        ["'--cron", "'--every"]
            .iter()
            .any(|it| error.to_string().contains(it))
    };
    if of_once && error.kind() == ErrorKind::ArgumentConflict && is_of_schedule() {
        let remedy = "give one --cron with --timezone and --late, or --every with --overdue-after";
        return Some(remedy.to_owned());
    }
    let meant = [
        ContextKind::SuggestedSubcommand,
        ContextKind::SuggestedArg,
        ContextKind::SuggestedValue,
    ];
    if let Some(meant) = meant.into_iter().find_map(|kind| texts(error.get(kind)?)) {
        return Some(format!("did you mean `{meant}`?"));
    }
    let unknown = invalid?;
    let is_name = error.kind() == ErrorKind::UnknownArgument && unknown.starts_with('-');
    (is_name && !of_once).then(|| match of_lock {
        true => format!("if this is the name of a lock, write --name={unknown}"),
        false => format!("if this is a name, write it after `--`, as in `-- {unknown}`"),
    })
}

fn texts(value: &ContextValue) -> Option<String> {
    match value {
        ContextValue::String(text) => Some(text.clone()),
        // Of several suggestions, the last one is the most similar.
        ContextValue::Strings(texts) => texts.last().cloned(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Cli;

    fn explained(line: &str) -> String {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let all = std::iter::once("lockd".into()).chain(words.iter().cloned());
        let error = Cli::try_parse_from(all).expect_err("a mistake");
        explain(&error, &words)
    }

    #[test]
    fn missing_double_dash_gets_a_hint() {
        for line in [
            "lock backup ./backup.sh",
            "lock backup rsync -av here there",
            "lock backup",
        ] {
            let text = explained(line);
            assert!(text.contains("command after `--`"), "{line}: {text}");
        }
    }

    #[test]
    fn misspelling_gets_a_suggestion() {
        assert!(explained("stauts").contains("did you mean `status`?"));
        assert!(explained("lock a --tri -- true").contains("did you mean `--try`?"));
        assert!(explained("lock a --on-lost kil -- true").contains("did you mean `kill`?"));
    }

    #[test]
    fn unlock_suggests_break() {
        for line in ["unlock", "unlock nightly", "release nightly"] {
            assert!(explained(line).contains("did you mean `break`?"), "{line}");
        }
    }

    #[test]
    fn name_that_looks_like_a_flag_gets_a_hint() {
        assert!(explained("lock -x -- true").contains("write --name=-x"));
        assert!(explained("who -x").contains("`-- -x`"));
    }
}
