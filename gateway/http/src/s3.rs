//! Formats the gateway's own errors for S3 clients, which ignore a problem document. A signature
//! only selects the format; the gateway never verifies it.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response};
use lockd_origin::problem::Problem;
use percent_encoding::percent_decode_str;

/// The end of the credential scope of a version 4 signature for S3.
const SCOPE_END: &str = "/s3/aws4_request";

/// Whether the request is signed for S3, in its header or as a presigned URL.
pub(super) fn is_signed<B>(request: &Request<B>) -> bool {
    let header = request.headers().get(AUTHORIZATION);
    let header = header.and_then(|value| value.to_str().ok());
    header.is_some_and(is_signature) || request.uri().query().is_some_and(is_presigned)
}

/// Builds S3's XML error with the problem's status, code and headers. A problem without a code is
/// named after its status, as in `BadGateway`.
pub(super) fn error(problem: &Problem) -> Response<Full<Bytes>> {
    let document = serde_json::to_value(problem).unwrap_or_default();
    let field = |name: &str| document.get(name)?.as_str().map(escaped);
    let code = field("code").or_else(|| Some(field("title")?.replace(' ', "")));
    // Clients show only the code and the message, so the hint is part of the message.
    let message = Vec::from_iter(["detail", "hint"].into_iter().filter_map(field));
    let mut xml = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error>");
    for (element, text) in [
        ("Code", code),
        ("Message", Some(message.join(". "))),
        ("Lock", field("lock")),
        ("TokenShown", field("token_shown")),
        ("TokenNeeded", field("token_needed")),
    ] {
        xml.extend(text.map(|text| format!("<{element}>{text}</{element}>")));
    }
    let mut response = problem.response::<Bytes>();
    let kind = HeaderValue::from_static("application/xml");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response.map(|_| Full::from(xml + "</Error>"))
}

fn is_signature(authorization: &str) -> bool {
    let is_scope = |part: &str| part.starts_with("Credential=") && part.ends_with(SCOPE_END);
    match authorization.split_once(' ') {
        // S3's own version 2, which names no service.
        Some(("AWS", _)) => true,
        Some((scheme, rest)) => scheme.starts_with("AWS4-") && rest.split([',', ' ']).any(is_scope),
        None => false,
    }
}

fn is_presigned(query: &str) -> bool {
    let value = |name: &str| {
        let mut pairs = query.split('&');
        pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    };
    match value("X-Amz-Credential").map(percent_decode_str) {
        Some(scope) => scope.decode_utf8_lossy().ends_with(SCOPE_END),
        // In version 2, only the other services name the version.
        None => value("AWSAccessKeyId").is_some() && value("SignatureVersion").is_none(),
    }
}

/// Escapes markup, and replaces the characters that XML cannot contain.
fn escaped(text: &str) -> String {
    let is_illegal = |c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}');
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace(is_illegal, "\u{fffd}")
}
