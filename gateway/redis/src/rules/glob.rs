//! Matches keys against the globs that [`super`] generates, as the server's access list does. So
//! the fence with watch keys and the fence in the access list agree on which keys need which
//! ticket.

/// Whether the glob matches the whole key.
pub(crate) fn matches(glob: &str, key: &[u8]) -> bool {
    let (mut glob, mut key) = (glob.as_bytes(), key);
    // The backtracking point: the rest of the glob after the last `*`, and the part of the key at
    // which it was last tried.
    let mut retry = None;
    loop {
        match (glob, key) {
            ([b'*'], _) | ([], []) => return true,
            ([b'*', rest @ ..], _) => (glob, retry) = (rest, Some((rest, key))),
            _ => match (key.first().and_then(|&byte| accept(glob, byte)), retry) {
                (Some(behind), _) => (glob, key) = (behind, key.get(1..).unwrap_or_default()),
                (None, Some((behind, [_, rest @ ..]))) => {
                    (glob, key, retry) = (behind, rest, Some((behind, rest)));
                }
                _ => return false,
            },
        }
    }
}

/// Returns the rest of the glob if its first element accepts the byte.
fn accept(glob: &[u8], byte: u8) -> Option<&[u8]> {
    let (mut class, is_negated) = match glob {
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (class, true),
        [b'[', class @ ..] => (class, false),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (*literal == byte).then_some(rest);
        }
        [] => return None,
    };
    let mut is_member = false;
    loop {
        match class {
            [b']', rest @ ..] => return (is_member != is_negated).then_some(rest),
            [b'\\', member, rest @ ..] | [member, rest @ ..] => {
                is_member |= *member == byte;
                class = rest;
            }
            [] => return None,
        }
    }
}
