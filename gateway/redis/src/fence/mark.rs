//! The fence's record of a lock: the highest token admitted, the era in which that was last
//! confirmed, and the registrations made under it. One field of the fence's key, as text:
//! `<token> <era>[ <token>=<registration>]...`. Tokens are decimal: a number in a script of the
//! server would lose digits above 2^53. Pure.

use std::fmt::{self, Write};

use lockd_fence::admission::Era;
use lockd_protocol::types::Token;

use crate::limits::REGISTRATIONS_PER_LOCK_MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The highest token that the fence has admitted for the lock.
    pub(crate) token: Token,
    /// The era in which the mark's token was admitted or last confirmed.
    pub(crate) era: Era,
    /// The Redis users admitted with this mark's token, and users with lower tokens until their
    /// writes in flight have ended.
    pub(crate) registered: Vec<Registered>,
}

/// An admitted holder's entry in a mark, identified by the name of its temporary Redis user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Registered {
    pub(crate) token: Token,
    pub(crate) name: String,
}

/// The current era, and the earlier eras whose per-connection Redis users still exist. A sweep of
/// old marks begins the era with the next number and keeps these users; any other new era deletes
/// them.
///
/// The stored text is `<first>`, or `<first>+<sweeps>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Eras {
    first: i64,
    current: i64,
}

impl Eras {
    pub(crate) fn parse(text: &str) -> Option<Eras> {
        let (first, sweeps) = text.split_once('+').unwrap_or((text, "0"));
        let first: i64 = first.parse().ok()?;
        let current = first.checked_add(sweeps.parse::<u32>().ok()?.into())?;
        Some(Eras { first, current })
    }

    pub(crate) fn current(self) -> Era {
        Era(self.current)
    }

    /// Returns this range of eras extended by one, because each sweep of old marks begins a new
    /// era.
    pub(crate) fn next(self) -> Option<Eras> {
        let current = self.current.checked_add(1)?;
        Some(Eras { current, ..self })
    }

    pub(crate) fn contains(self, era: Era) -> bool {
        (self.first..=self.current).contains(&era.0)
    }
}

impl fmt::Display for Eras {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.first, self.current.abs_diff(self.first))
    }
}

/// The error for a field of the fence's hash that cannot be parsed as a mark.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a mark of the fence is damaged: {0:?} should record a lock's highest token; delete the key \
     lockd:fence, and the gateway will confirm each ticket with the lock service"
)]
pub(crate) struct Damaged(String);

/// The error when too many connections are admitted for one lock at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "{REGISTRATIONS_PER_LOCK_MAX} connections already carry tickets of this lock, which is the \
     limit; close some of them"
)]
pub(crate) struct Full;

impl Mark {
    /// Builds a mark that lists no admitted connections.
    pub(crate) fn new(token: Token, era: Era) -> Mark {
        Mark {
            token,
            era,
            registered: Vec::new(),
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Mark, Damaged> {
        let damaged = || Damaged(text.chars().take(100).collect());
        let mut words = text.split(' ');
        let number = |word: Option<&str>| word.and_then(|w| w.parse::<i64>().ok());
        let token = number(words.next()).and_then(|n| u64::try_from(n).ok());
        let (Some(token), Some(era)) = (token, number(words.next())) else {
            return Err(damaged());
        };
        let mut registered = Vec::new();
        for word in words {
            let (token, name) = word.split_once('=').ok_or_else(damaged)?;
            registered.push(Registered {
                token: Token(token.parse().map_err(|_| damaged())?),
                name: name.to_owned(),
            });
            if registered.len() > REGISTRATIONS_PER_LOCK_MAX {
                return Err(damaged());
            }
        }
        Ok(Mark {
            token: Token(token),
            era: Era(era),
            registered,
        })
    }

    /// Returns the mark after admitting the holder's user `name` in this era, and the users whose
    /// write access must be revoked. `earlier` is the same connection's previous user. Without a
    /// `name`, no user is added, but those with lower tokens are still revoked.
    pub(crate) fn admit(
        before: Option<Mark>,
        token: Token,
        era: Era,
        name: Option<&str>,
        earlier: Option<&str>,
    ) -> Result<(Mark, Vec<Registered>), Full> {
        let all = before.map_or_else(Vec::new, |mark| mark.registered);
        let (mut kept, below): (Vec<_>, Vec<_>) = all
            .into_iter()
            .filter(|one| ![name, earlier].contains(&Some(one.name.as_str())))
            .partition(|one| one.token == token);
        if let Some(name) = name {
            if kept.len() >= REGISTRATIONS_PER_LOCK_MAX {
                return Err(Full);
            }
            kept.push(Registered {
                token,
                name: name.to_owned(),
            });
        }
        let mark = Mark {
            token,
            era,
            registered: kept,
        };
        Ok((mark, below))
    }

    /// Clears the mark's list of admitted Redis users if they were deleted when a later era began.
    pub(crate) fn within(mut self, eras: Option<Eras>) -> Mark {
        if eras.is_some_and(|eras| !eras.contains(self.era)) {
            self.registered.clear();
        }
        self
    }

    /// Removes a holder's user from the mark, once that user no longer has the ticket.
    pub(crate) fn without(mut self, name: &str) -> Mark {
        self.registered.retain(|one| one.name != name);
        self
    }

    pub(crate) fn text(&self) -> String {
        let mut text = format!("{} {}", self.token.0, self.era.0);
        for one in &self.registered {
            // Formatting into a `String` cannot fail, so the result is ignored.
            let _ = write!(text, " {}={}", one.token.0, one.name);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(text: &str) -> Mark {
        Mark::parse(text).unwrap()
    }

    #[test]
    fn marks_round_trip_up_to_the_highest_token() {
        for text in [
            "9007199254740993 7",
            "9223372036854775807 -3 5=fence:app:1:00 9223372036854775807=fence:app:2:ff",
        ] {
            assert_eq!(mark(text).text(), text);
        }
    }

    #[test]
    fn a_malformed_mark_is_reported_as_damaged() {
        for text in [
            "", "7", "x 1", "7 x", "-1 1", "7 1 x", "7 1 x=y", "7 1 ", "9e3 1",
        ] {
            assert!(Mark::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn an_admission_closes_only_lower_registrations() {
        let before = mark("7 1 6=a 7=b 7=mine");
        let (after, below) =
            Mark::admit(Some(before), Token(7), Era(1), Some("new"), Some("mine")).unwrap();
        assert_eq!(after.text(), "7 1 7=b 7=new");
        assert_eq!(below.len(), 1);
        let (after, below) =
            Mark::admit(Some(after), Token(8), Era(1), Some("next"), None).unwrap();
        assert_eq!(after.text(), "8 1 8=next");
        assert_eq!(below.len(), 2);
        let (after, below) = Mark::admit(Some(after), Token(9), Era(1), None, None).unwrap();
        assert_eq!((after.text().as_str(), below.len()), ("9 1", 1));
    }

    #[test]
    fn registrations_of_another_era_are_gone() {
        let before = mark("7 1 7=b").within(Eras::parse("2"));
        let (after, below) =
            Mark::admit(Some(before), Token(9), Era(2), Some("new"), None).unwrap();
        assert_eq!((after.text().as_str(), below.len()), ("9 2 9=new", 0));
    }

    #[test]
    fn sweep_keeps_registrations_and_hides_its_era() {
        let swept = Eras::parse("-3").unwrap().next().unwrap();
        assert_eq!(swept.current(), Era(-2));
        assert_eq!(Eras::parse(&swept.to_string()), Some(swept));
        assert!(swept.to_string().parse::<i64>().is_err());
        assert_eq!(mark("7 -3 7=b").within(Some(swept)).text(), "7 -3 7=b");
    }

    #[test]
    fn registrations_per_lock_are_limited() {
        let mut before = mark("7 1");
        for n in 0..REGISTRATIONS_PER_LOCK_MAX {
            let admitted = Mark::admit(Some(before), Token(7), Era(1), Some(&n.to_string()), None);
            before = admitted.unwrap().0;
        }
        assert!(Mark::parse(&before.text()).is_ok());
        assert_eq!(
            Mark::admit(Some(before), Token(7), Era(1), Some("x"), None),
            Err(Full)
        );
    }
}
