//! Tests of the keys that Redis patterns match and exclude.

use super::*;

fn guard(keys: &[&str], lock: &str) -> Result<KeyGuard, String> {
    let keys: Vec<_> = keys.iter().map(|&key| key.to_owned()).collect();
    KeyGuard::parse(&keys, lock)
}

fn covered(guard: &KeyGuard, lock: &str) -> Vec<String> {
    guard.covered(&LockName::new(lock).unwrap())
}

#[test]
fn a_lock_covers_all_keys_of_its_rule_or_none() {
    let orders = guard(&["orders:*", "order-index"], "orders/%").unwrap();
    assert_eq!(covered(&orders, "orders/7"), ["orders:*", "order-index"]);
    assert!(covered(&orders, "stock/7").is_empty());
    let exact = guard(&["a:*"], "a").unwrap();
    assert!(covered(&exact, "a/b").is_empty() && !covered(&exact, "a").is_empty());
}

#[test]
fn with_an_id_a_lock_covers_its_own_keys_only() {
    let each = guard(&["order:{id}", "order:{id}:*"], "orders/{id}").unwrap();
    assert_eq!(covered(&each, "orders/7"), ["order:7", "order:7:*"]);
    for other in ["orders/", "orders/7:8", "orders/a b", "orders", "order/7"] {
        assert!(covered(&each, other).is_empty(), "{other}");
    }
}

#[test]
fn redis_glob_characters_are_escaped() {
    let each = guard(&["o[{id}]"], "o/{id}").unwrap();
    assert_eq!(covered(&each, "o/a*?^["), ["o\\[a\\*\\?\\^\\[\\]"]);
    // An id must not contain the character that terminates it.
    assert!(covered(&each, "o/a]b").is_empty());
}

#[test]
fn rules_that_could_give_a_key_two_locks_meet() {
    let meet = |a: &str, b: &str| {
        let (a, b) = (KeyPattern::parse(a).unwrap(), KeyPattern::parse(b).unwrap());
        assert_eq!(a.meets(&b), b.meets(&a));
        a.meets(&b)
    };
    assert!(meet("orders:*", "orders:eu:*") && meet("*", "a") && meet("a", "a"));
    assert!(meet("orders:*", "orders:7") && meet("o:{id}", "o:x:*"));
    assert!(!meet("orders", "orders:*") && !meet("a", "b") && !meet("a:*", "b:*"));
}

fn matches(glob: &[char], key: &[char]) -> bool {
    let (glob, key) = (String::from_iter(glob), String::from_iter(key));
    glob::matches(&glob, key.as_bytes())
}

#[test]
fn a_wide_pattern_leaves_out_exactly_its_parts() {
    let pattern = |text: &str| KeyPattern::parse(text).unwrap();
    let parts = ["stock:*", "stop", "s-{id}:x", "a*", "b]c"].map(pattern);
    for (wide, free, closed) in [
        (
            "*",
            &[
                "s", "st", "stock", "sto", "stopp", "t", "b", "b]", "b]cd", "é", "s:", "S-", "s-",
            ][..],
            &["stock:", "stock:1", "stop", "s-1:x", "a", "ab", "b]c"][..],
        ),
        ("st*", &["st", "stoc", "sta"], &["stock:", "stop", "s", "x"]),
    ] {
        let wide = pattern(wide);
        let within: Vec<_> = parts.iter().filter(|part| part.is_part_of(&wide)).collect();
        let globs = wide.globs_without(&within).unwrap();
        let is_free = |key: &str| {
            let key: Vec<char> = key.chars().collect();
            let globs = globs.iter().map(|glob| glob.chars().collect::<Vec<_>>());
            globs.into_iter().any(|glob| matches(&glob, &key))
        };
        assert!(free.iter().all(|key| is_free(key)), "{globs:?}");
        assert!(!closed.iter().any(|key| is_free(key)), "{globs:?}");
    }
    assert_eq!(pattern("a:*").globs_without(&[]).unwrap(), ["a:*"]);
    let part = pattern("é:*");
    assert!(pattern("*").globs_without(&[&part]).is_err());
    assert!(!pattern("a:*").is_part_of(&pattern("a:*")));
    assert!(pattern("a:").is_part_of(&pattern("a:*")));
    assert!(!pattern("a:*").is_part_of(&pattern("a:b*")));
}

#[test]
fn keys_without_a_guarded_suffix_are_free() {
    let is_free = |parts: &[&str], key: &str| {
        let parts: Vec<_> = parts.iter().map(|part| KeyPattern::parse(part)).collect();
        let parts: Vec<_> = parts.iter().map(|part| part.as_ref().unwrap()).collect();
        let globs = KeyPattern::parse("*").unwrap().globs_without(&parts);
        let key: Vec<char> = key.chars().collect();
        let matches = |glob: &String| matches(&glob.chars().collect::<Vec<_>>(), &key);
        globs.unwrap().iter().any(matches)
    };
    let some = ["user:{id}:cart", "user:{id}:art", "user:{id}[", "a:*"];
    for key in [
        "user:7",
        "user:",
        "user:cart",
        "user:7:name",
        "user:7:carts",
        "user:7:Cart",
        "user:art",
        "user:7art",
        "user:7[x",
        "users",
        "é",
    ] {
        assert!(is_free(&some, key), "{key}");
    }
    for key in [
        "user:7:cart",
        "user:7:art",
        "user:7:x:cart",
        "user::cart",
        "user:7[",
        "a:",
    ] {
        assert!(!is_free(&some, key), "{key}");
    }
    // If a rule's suffix cannot tell guarded keys from others, every key with the rule's prefix
    // needs a ticket.
    for (parts, key) in [
        (&["user:{id}:cart", "user:{id}"][..], "user:7:name"),
        (&["user:{id}:cart", "user:{id}:cart:*"], "user:7:name"),
        (&["user:{id}:cart", "user:7:n*"], "user:7:name"),
        (&["user:{id}:cart", "us*"], "user:7:name"),
        (&["user:{id}:é"], "user:7:name"),
        (&["g{id}:cart"], "get"),
    ] {
        assert!(!is_free(parts, key), "{parts:?}");
    }
}

#[test]
fn a_pattern_can_leave_out_words_in_any_case() {
    let words = ["get", "group", "by"];
    let matches = |globs: &[String], key: &str| {
        let key: Vec<char> = key.chars().collect();
        let globs = globs.iter().map(|glob| glob.chars().collect::<Vec<_>>());
        globs.into_iter().any(|glob| matches(&glob, &key))
    };
    for glob in [
        "*", "g*", "G*", "ge?*", "get", "GeT", "getter", "gro[^u]*", "[^gB]*", "[^\\:b]*",
        "ge\\[*", "get:*", "x*",
    ] {
        let globs = without_words(glob, &words);
        for key in [
            "", "g", "G", "ge", "get", "GET", "gEt", "getter", "GETTER", "gro", "group", "grou",
            "Grob", "groups", "b", "B", "by", "By", "bY", "bye", "x", "get:1", "ge[t", ":", "é",
        ] {
            let is_word = words.contains(&key.to_ascii_lowercase().as_str());
            let wanted = matches(&[glob.to_owned()], key) && !is_word;
            assert_eq!(matches(&globs, key), wanted, "{glob} {key}: {globs:?}");
        }
    }
    assert_eq!(without_words("get:*", &words), ["get:*"]);
}

#[test]
fn invalid_rules_are_refused() {
    for (keys, lock) in [
        (&["a*b"][..], "x"),
        (&[""], "x"),
        (&[], "x"),
        (&["a b"], "x"),
        (&["a\"b"], "x"),
        (&["a:{id}"], "x/%"),
        (&["a:*"], "x/{id}"),
        (&["a:{id}*"], "x/{id}"),
        (&["a:{id}:{id}"], "x/{id}"),
        (&["a:{id}", "a:b{id}"], "x/{id}"),
        (&["a:{id}"], "x/{id}/%"),
        (&["a"], "a%b"),
    ] {
        assert!(guard(keys, lock).is_err(), "{keys:?} {lock}");
    }
}

#[test]
fn the_character_that_spoils_an_id_is_named() {
    let rule = KeyGuard::parse(&["p:{id}:*".to_owned()], "p/{id}").unwrap();
    for (lock, character) in [
        ("p/o'brien", Some('\'')),
        ("p/a:b", Some(':')),
        ("p/plain", None),
        ("other/o'brien", None),
    ] {
        assert_eq!(rule.unusable_in(&LockName::new(lock).unwrap()), character);
    }
}
