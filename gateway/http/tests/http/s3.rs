//! The gateway's own errors, as S3 clients get them.

use gateway_fixtures::http::{HttpBed, Raw, Reply, call, header, is_problem, plain, request};
use gateway_fixtures::{Running, ticket};

const SIGNED: &str = "AWS4-HMAC-SHA256 Credential=key/20260101/eu-west-1/s3/aws4_request, \
                      SignedHeaders=host, Signature=00";

async fn put(gateway: &Running, path: &str, headers: &[(&str, &str)]) -> Reply {
    let mut raw = Raw::connect(gateway.address).await;
    raw.send(request("PUT", path, headers, "")).await;
    raw.reply().await.unwrap()
}

fn is_s3_error(reply: &Reply, status: u16, code: &str) {
    assert_eq!(reply.status, status, "{reply:?}");
    assert_eq!(
        header(&reply.head, "content-type").unwrap(),
        "application/xml"
    );
    let beginning = format!("<Error><Code>{code}</Code><Message>");
    assert!(reply.body.contains(&beginning), "{reply:?}");
}

#[tokio::test]
async fn only_requests_signed_for_s3_get_xml() {
    let (_origin, _bed, gateway) = plain().await;
    let other_service = SIGNED.replace("/s3/", "/es/").replace("eu-west-1", "s3");
    for (query, authorization, is_s3) in [
        ("", SIGNED, true),
        (
            "",
            "AWS4-ECDSA-P256-SHA256 Credential=k/1/s3/aws4_request,Signature=0",
            true,
        ),
        ("", "AWS key:c2ln", true),
        (
            "?X-Amz-Credential=k%2F1%2Fr%2Fs3%2Faws4_request&a",
            "",
            true,
        ),
        ("?AWSAccessKeyId=k&Signature=0&Expires=1", "", true),
        ("", other_service.as_str(), false),
        ("", "Bearer Credential=k/1/r/s3/aws4_request", false),
        ("?X-Amz-Credential=k%2F1%2Fr%2Fes%2Faws4_request", "", false),
        (
            "?AWSAccessKeyId=k&Signature=0&SignatureVersion=2",
            "",
            false,
        ),
        ("", "", false),
    ] {
        let path = format!("/orders/1{query}");
        let reply = put(&gateway, &path, &[("Authorization", authorization)]).await;
        match is_s3 {
            true => is_s3_error(&reply, 428, "FN002"),
            false => is_problem(&reply, 428, "FN002"),
        }
    }
}

#[tokio::test]
async fn a_refusal_before_the_upload_announces_the_end_of_the_connection() {
    let (_origin, _bed, gateway) = plain().await;
    let mut raw = Raw::connect(gateway.address).await;
    let head = "PUT /orders/1 HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\nExpect: 100-continue";
    raw.send(format!("{head}\r\nAuthorization: {SIGNED}\r\n\r\n"))
        .await;
    let reply = raw.reply().await.unwrap();
    is_s3_error(&reply, 428, "FN002");
    assert_eq!(header(&reply.head, "connection").unwrap(), "close");
    let reply = put(&gateway, "/orders/1", &[]).await;
    assert!(header(&reply.head, "connection").is_none(), "{reply:?}");
}

#[tokio::test]
async fn an_s3_error_keeps_status_code_and_retry_after() {
    let (origin, _bed, gateway) = plain().await;
    let (old, new) = (ticket("orders/1", 100), ticket("orders/1", 101));
    call(gateway.address, "PUT", "/orders/1", Some(&new), "").await;
    let headers = [("Authorization", SIGNED), ("Fencing-Token", &old)];
    let stale = put(&gateway, "/orders/1", &headers).await;
    is_s3_error(&stale, 412, "FN001");
    assert!(stale.body.contains("<TokenNeeded>101<"), "{stale:?}");
    is_s3_error(&put(&gateway, "/a//b", &headers).await, 400, "BadRequest");
    let markup = put(&gateway, "/orders/2/%3C%26%3E%EF%BF%BF", &headers)
        .await
        .body;
    assert!(
        markup.contains("&lt;&amp;&gt;") && !markup.contains('\u{ffff}'),
        "{markup}"
    );

    let bed = HttpBed::before(origin.address).with("settle = \"1h\"");
    let early = put(&bed.gateway().await, "/orders/1", &headers).await;
    is_s3_error(&early, 503, "FN004");
    assert!(header(&early.head, "retry-after").is_some(), "{early:?}");
}
