//! Hints that the gateway appends to the error when Redis forbids a command. No I/O.

use super::acl;
use crate::config::RedisUser;

/// The text that introduces the gateway's hint in a Redis error message.
const OPENING: &str = " (lockd: ";

/// Returns the text to append to the server's refusal, or nothing.
pub(crate) fn on(refusal: &[u8], user: Option<&RedisUser>) -> Vec<u8> {
    let text = String::from_utf8_lossy(refusal);
    let advice = match command(&text) {
        Some("flushall" | "flushdb" | "swapdb") => {
            "this command would also affect guarded keys; delete by pattern (SCAN, then UNLINK), \
             or ask an administrator"
                .to_owned()
        }
        Some(command) if acl::is_closed(command) => {
            "no user may run it through the gateway; ask an administrator".to_owned()
        }
        Some(command) => {
            let Some(user) = user else {
                return Vec::new();
            };
            format!(
                "to allow it, set commands = \"{} +{command}\" for {:?} in [[redis.app]], and run \
                 `gateway install`",
                user.commands.join(" "),
                user.name
            )
        }
        None if text.contains(" channel") => {
            "`channels` in [[redis.app]] lists the channels that may be used".to_owned()
        }
        None => return Vec::new(),
    };
    format!("{OPENING}{advice})").into_bytes()
}

/// Extracts the command from a refusal like `User app has no permissions to run the 'x|y' command`.
pub(super) fn command(refusal: &str) -> Option<&str> {
    let (_, behind) = refusal.split_once("run the '")?;
    Some(behind.split_once('\'')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_says_what_to_do() {
        let user = RedisUser {
            name: "app".into(),
            password: None,
            commands: vec!["+@all".into(), "-@admin".into()],
            channels: Vec::new(),
        };
        let to = |what: &str| {
            let refusal = format!("-NOPERM User app has no permissions to {what}");
            String::from_utf8(on(refusal.as_bytes(), Some(&user))).unwrap()
        };
        assert!(to("run the 'flushdb' command").contains("SCAN"));
        assert!(to("run the 'config|set' command").contains("no user may"));
        assert!(to("run the 'cluster|info' command").contains("no user may"));
        assert!(
            to("run the 'client|list' command")
                .contains("commands = \"+@all -@admin +client|list\" for \"app\"")
        );
        assert!(to("access one of the channels used as arguments").contains("`channels`"));
        assert_eq!(to("do something else"), "");
        assert!(on(b"-NOPERM run the 'x' command", None).is_empty());
    }
}
