//! A ticket in a form that the gateway does not rewrite is refused, because it would fence nothing.

use gateway_fixtures::raw::{bind_values, bound, execute, msg, pbe, query, sync};
use gateway_fixtures::{Bed, ticket};

use super::{LOCK, gateway, unguarded};

/// Builds a fast-path call of `set_config`.
fn function_call(values: [&str; 3]) -> Vec<u8> {
    let mut body = [&2078_u32.to_be_bytes()[..], &[0, 0, 0, 3]].concat();
    for value in values {
        body.extend(u32::try_from(value.len()).unwrap().to_be_bytes());
        body.extend(value.as_bytes());
    }
    msg(b'F', &[&body[..], &[0, 0]].concat())
}

/// Returns requests that assign a value to a setting, which the gateway cannot rewrite.
fn forms(name: &str, value: &str) -> Vec<Vec<u8>> {
    let escaped = name.replace('.', r"\002e");
    let texts = [
        format!("select \"set_config\"('{name}', '{value}', true)"),
        format!("select set_config($${name}$$, '{value}', true)"),
        format!("select set_config(N'{name}', '{value}', true)"),
        format!("select set_config(U&'{escaped}', '{value}', true)"),
        format!(
            "select set_config(E'{}', '{value}', true)",
            name.replace('.', r"\x2e")
        ),
        format!("set local U&\"{escaped}\" = '{value}'"),
        format!("execute p('{name}', '{value}')"),
        format!("do $$ begin perform set_config('{name}', '{value}', true); end $$"),
    ];
    let mut forms = Vec::from_iter(texts.iter().map(|sql| query(sql)));
    forms.extend(texts.iter().map(|sql| [pbe(sql), sync()].concat()));
    let object = format!(r#"{{"{name}": "{value}"}}"#);
    let hidden = format!(r"select '\''; set local {name} = '{value}'");
    forms.extend([
        bound("select \"set_config\"($1, $2, true)", &[name, value]),
        bound(
            &format!("select set_config($${name}$$, $1, true)"),
            &[value],
        ),
        bound(
            "select set_config(key, value, true) from json_each_text($1)",
            &[&object],
        ),
        [bind_values("p", &[name, value]), execute(), sync()].concat(),
        function_call([name, value, "true"]),
        [
            pbe("set local standard_conforming_strings = off"),
            query(&hidden),
        ]
        .concat(),
    ]);
    forms
}

#[tokio::test]
async fn forms_that_would_fence_nothing_are_refused_only_for_tickets() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway(&bed, None).await;
    let mut raw = bed.raw(gateway.address).await;
    raw.ask("prepare p as select set_config($1, $2, true)")
        .await;
    for form in forms("Fence.Ticket", &ticket(LOCK, 5)) {
        raw.ask("rollback; begin").await;
        let said = raw.outcome(&form, 1).await;
        let is_refused = said.last().is_some_and(|it| it.starts_with("FN005"));
        assert!(is_refused, "{}: {said:?}", form.escape_ascii());
    }
    let hidden = format!(
        r"select '\''; set local fence.ticket = '{}'",
        ticket(LOCK, 5)
    );
    let pipeline = [
        query("rollback; begin; set local standard_conforming_strings = off"),
        query(&hidden),
    ];
    let said = raw.outcome(&pipeline.concat(), 2).await;
    assert!(said[3].starts_with("FN005"), "{said:?}");
    for form in forms("app.owner", "alice") {
        raw.ask("rollback; begin").await;
        raw.outcome(&form, 1).await;
        let said = raw.ask("show app.owner").await;
        assert!(
            said[1].ends_with("alice"),
            "{}: {said:?}",
            form.escape_ascii()
        );
    }
}

#[tokio::test]
async fn a_login_presents_its_ticket_in_any_case_or_is_refused() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway(&bed, None).await;
    let mut successor = bed.raw(gateway.address).await;
    successor.ask(&super::present(6)).await;
    let stale = ticket(LOCK, 5);
    for (name, value, code) in [
        ("Fence.Ticket", stale.clone(), "FN001"),
        ("options", format!("-c FENCE.TICKET={stale}"), "FN001"),
        ("options", format!("-ecfence.ticket={stale}"), "FN005"),
    ] {
        let further = [(name, value.as_str())];
        let error = bed.raw_login(gateway.address, "app", &further).await.err();
        assert!(error.is_some_and(|it| it.starts_with(code)), "{value}");
    }
}
