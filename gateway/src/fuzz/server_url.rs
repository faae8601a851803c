//! The parsers of servers' URLs, fed by fuzzers: see `gateway/fuzz`.

use gateway_core::config::url::{AMBIGUOUS, Url};
use gateway_mysql::config::MysqlUrl;
use gateway_postgres::config::{Parameters, PostgresUrl};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Fuzzes a text as a whole URL, and as the password in one.
pub(crate) fn url(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    nothing_is_lost(&text);
    let encoded = utf8_percent_encode(&text, NON_ALPHANUMERIC).to_string();
    for read in [postgres_password, mysql_password] {
        assert_eq!(read(&encoded).as_deref(), Ok(&*text));
    }
    // Without its encoding, a password is read whole, or refused with a fixed text.
    match percent_decode_str(&text).decode_utf8() {
        Ok(decoded) => match postgres_password(&text) {
            Ok(password) => assert_eq!(password, decoded),
            Err(reason) => assert_eq!(reason, AMBIGUOUS),
        },
        Err(_) => assert!(postgres_password(&text).is_err()),
    }
    if let Err(reason) = mysql_password(&text) {
        assert_eq!(reason, AMBIGUOUS);
    }
}

/// Checks that the parts add up to the text, and that libpq's keywords can express them.
fn nothing_is_lost(text: &str) {
    if let Some(url) = Url::split(text) {
        let credentials = url.credentials.map(|_| match url.password() {
            Some(password) => format!("{}:{password}@", url.user()),
            None => format!("{}@", url.user()),
        });
        let (scheme, credentials) = (url.scheme, credentials.unwrap_or_default());
        let address = [url.authority, url.tail].concat();
        assert_eq!(format!("{scheme}://{credentials}{address}"), text);
        assert!(!address.contains('@'));
    }
    let _ = MysqlUrl::parse(text);
    if let Ok(parameters) = Parameters::parse(text)
        && PostgresUrl::of(&parameters).is_ok()
    {
        let keywords = parameters.to_keywords();
        let again = Parameters::parse(&keywords).map(|it| it.to_keywords());
        assert_eq!(again, Ok(keywords));
    }
}

fn postgres_password(written: &str) -> Result<String, String> {
    let url = Parameters::parse(&format!("postgres://gw:{written}@db/shop"))?;
    let others = ["user", "host", "dbname"].map(|name| url.get(name));
    assert_eq!(others, ["gw", "db", "shop"].map(Some));
    Ok(url.get("password").unwrap_or_default().to_owned())
}

fn mysql_password(written: &str) -> Result<String, String> {
    let url = MysqlUrl::parse(&format!("mysql://gw:{written}@db/shop"))?.driver_config;
    let others = [url.user(), Some(url.ip_or_hostname()), url.db_name()];
    assert_eq!(others, ["gw", "db", "shop"].map(Some));
    Ok(url.pass().unwrap_or_default().to_owned())
}
