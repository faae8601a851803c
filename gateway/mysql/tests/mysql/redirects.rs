//! MariaDB's `redirect_url` does not reach a client, which would leave the gateway.

use gateway_fixtures::mysql::{MysqlBed, is_mysql, require_mariadb};
use gateway_fixtures::mysql_raw::{RawMysql, command, packet, query};

const SESSION_TRACK: u32 = 1 << 23;
const CHANGE_USER: u8 = 0x11;
const SWITCH: u8 = 0xfe;

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|it| it == text.as_bytes())
}

fn offers_tracking(client: &RawMysql) -> bool {
    // The upper half of the capabilities starts 19 bytes after the server's version.
    let version = client.greeting.iter().position(|byte| *byte == 0).unwrap();
    client.greeting[version + 19] & SESSION_TRACK.to_le_bytes()[2] != 0
}

/// All servers report the time zone in the way in which MariaDB reports `redirect_url`.
#[tokio::test]
async fn session_state_is_hidden_only_in_front_of_mariadb() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let direct = bed.server.address().parse().unwrap();
    for (address, is_tracked) in [(direct, true), (gateway.address, is_mysql())] {
        // This client asks for the session's state even if the greeting does not offer it.
        let mut client = RawMysql::connect(address, &bed.database, SESSION_TRACK).await;
        assert_eq!(offers_tracking(&client), is_tracked);
        let done = client.one(&query("set time_zone = '+03:00'")).await;
        assert_eq!((done[0], contains(&done, "+03:00")), (0, is_tracked));
    }
}

/// Only MariaDB 11.3 and newer have `redirect_url`, but all report the time zone in the same way.
#[tokio::test]
async fn mariadb_only_a_change_of_user_reports_no_redirect_url() {
    require_mariadb("MySQL redirects no client");
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let direct = bed.server.address().parse().unwrap();
    let set = query(
        "set /*M!110300 redirect_url = 'mariadb://elsewhere.invalid', */ time_zone = '+03:00'",
    );
    let user = format!("app\0\0{}\0\x2d\0mysql_native_password\0", bed.database);
    for (address, is_told) in [(direct, true), (gateway.address, false)] {
        let mut client = RawMysql::connect(address, &bed.database, SESSION_TRACK).await;
        for _ in 0..2 {
            let done = client.one(&set).await;
            let has_state = contains(&done, "elsewhere") || contains(&done, "+03:00");
            assert_eq!((done[0], has_state), (0, is_told), "{done:?}");
            let mut changed = client.one(&command(CHANGE_USER, user.as_bytes())).await;
            if changed[0] == SWITCH {
                changed = client.one(&packet(2, b"")).await;
            }
            assert_eq!(changed[0], 0, "{changed:?}");
            assert!(is_told || !contains(&changed, &bed.database), "{changed:?}");
        }
    }
}
