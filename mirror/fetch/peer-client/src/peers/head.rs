//! Writes request heads and parses response heads (RFC 9112) for connections that carry only piece
//! requests. The caller interprets the headers.

use bytes::{Buf as _, Bytes, BytesMut};
use darner_proto::invalid::Invalid;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};

/// The limit on a response head; Darner's peers send about 200 bytes.
pub(super) const MAX_HEAD: usize = 8 << 10;
const MAX_HEADERS: usize = 32;

/// A request without a body.
pub(super) fn request(address: &str, path: &str, headers: &HeaderMap) -> Bytes {
    let mut head = BytesMut::with_capacity(512);
    for part in ["GET ", path, " HTTP/1.1\r\nhost: ", address, "\r\n"] {
        head.extend_from_slice(part.as_bytes());
    }
    for (name, value) in headers {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            head.extend_from_slice(part);
        }
    }
    head.extend_from_slice(b"\r\n");
    head.freeze()
}

#[derive(Debug)]
pub(super) struct Head {
    pub(super) response: Response<()>,
    pub(super) length: u64,
    /// Whether another request may follow on the connection.
    pub(super) keep_alive: bool,
}

/// Removes a response head from the front of the buffer; `None` while it is incomplete.
pub(super) fn take(received: &mut BytesMut) -> Result<Option<Head>, Invalid> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut answer = httparse::Response::new(&mut headers);
    let parsed = answer
        .parse(received)
        .map_err(|error| bad(error.to_string()))?;
    let httparse::Status::Complete(length) = parsed else {
        return if received.len() < MAX_HEAD {
            Ok(None)
        } else {
            Err(bad("is longer than 8 KiB".to_owned()))
        };
    };
    let head = head(&answer)?;
    received.advance(length);
    Ok(Some(head))
}

fn head(answer: &httparse::Response<'_, '_>) -> Result<Head, Invalid> {
    let mut response = Response::new(());
    let status = answer.code.and_then(|code| StatusCode::from_u16(code).ok());
    let status = status.filter(|status| status.as_u16() >= 200);
    *response.status_mut() = status.ok_or_else(|| bad("has no final status".to_owned()))?;
    for field in answer.headers.iter() {
        let name = HeaderName::try_from(field.name);
        let value = HeaderValue::from_bytes(field.value);
        let (Ok(name), Ok(value)) = (name, value) else {
            return Err(bad(format!(
                "has a field {:?} that is not valid",
                field.name
            )));
        };
        response.headers_mut().append(name, value);
    }
    let headers = response.headers();
    if headers.contains_key(header::TRANSFER_ENCODING) {
        return Err(bad("has a body whose length it does not say".to_owned()));
    }
    // Two lengths are ambiguous (RFC 9112, section 6.3).
    let mut lengths = headers.get_all(header::CONTENT_LENGTH).iter();
    let length = lengths.next().and_then(|value| value.to_str().ok());
    let length = length.filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let length = length.and_then(|text| text.parse().ok());
    let length = length.filter(|_| lengths.next().is_none());
    let length = length.ok_or_else(|| bad("does not say one length of its body".to_owned()))?;
    let mut options = headers.get_all(header::CONNECTION).iter();
    let closes = options.any(|value| !value.as_bytes().eq_ignore_ascii_case(b"keep-alive"));
    Ok(Head {
        length,
        keep_alive: answer.version == Some(1) && !closes,
        response,
    })
}

fn bad(why: String) -> Invalid {
    Invalid::new("head of a peer's answer", why)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ANSWER: &[u8] =
        b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\ndarner-first-piece: 3\r\n\r\nabcde";

    fn refused(answer: &str) -> String {
        take(&mut BytesMut::from(answer)).unwrap_err().to_string()
    }

    #[test]
    fn request_head_has_path_host_and_headers() {
        let mut headers = HeaderMap::new();
        headers.insert("darner-child", HeaderValue::from_static("node-7"));
        let head = request("10.0.0.1:5001", "/v1/tasks/x/pieces?want=0-3", &headers);
        let expected = "GET /v1/tasks/x/pieces?want=0-3 HTTP/1.1\r\n\
                        host: 10.0.0.1:5001\r\ndarner-child: node-7\r\n\r\n";
        assert_eq!(head, expected);
    }

    #[test]
    fn a_head_is_taken_once_it_is_whole_and_nothing_behind_it() {
        let body = ANSWER.len() - 5;
        for received in 0..ANSWER.len() {
            let mut bytes = BytesMut::from(&ANSWER[..received]);
            let taken = take(&mut bytes).unwrap();
            assert_eq!(taken.is_some(), received >= body, "{received} bytes");
            let Some(head) = taken else {
                assert_eq!(bytes.len(), received);
                continue;
            };
            assert_eq!((head.length, head.keep_alive), (5, true));
            assert_eq!(head.response.headers()["darner-first-piece"], "3");
            assert_eq!(bytes, ANSWER[body..received]);
        }
    }

    #[test]
    fn a_connection_that_ends_is_not_used_again() {
        for head in [
            "HTTP/1.1 503 Busy\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
            "HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n",
        ] {
            let head = take(&mut BytesMut::from(head)).unwrap().unwrap();
            assert!(!head.keep_alive);
        }
    }

    #[test]
    fn a_body_of_unclear_length_is_refused() {
        let one_length = "does not say one length";
        for (fields, why) in [
            ("", one_length),
            ("content-length: 5\r\ncontent-length: 6\r\n", one_length),
            ("content-length: +5\r\n", one_length),
            ("content-length: 5, 5\r\n", one_length),
            ("content-length: 99999999999999999999\r\n", one_length),
            ("transfer-encoding: chunked\r\n", "does not say"),
        ] {
            let message = refused(&format!("HTTP/1.1 200 OK\r\n{fields}\r\n"));
            assert!(message.contains(why), "{fields:?}: {message}");
        }
        let message = refused("HTTP/1.1 100 Continue\r\n\r\n");
        assert!(message.contains("no final status"), "{message}");
    }

    #[test]
    fn a_head_without_end_is_refused() {
        let mut endless = BytesMut::from("HTTP/1.1 200 OK\r\nx: ");
        endless.resize(MAX_HEAD - 1, b'x');
        assert!(take(&mut endless).unwrap().is_none());
        endless.resize(MAX_HEAD, b'x');
        assert!(take(&mut endless).is_err());
        let many = "x: y\r\n".repeat(MAX_HEADERS + 1);
        refused(&format!("HTTP/1.1 200 OK\r\n{many}\r\n"));
    }

    #[test]
    fn mutated_heads_do_not_panic() {
        darner_mutate::each("peer-response-heads", &[ANSWER], |bytes| {
            let _ = take(&mut BytesMut::from(bytes));
        });
    }

    proptest! {
        #[test]
        fn hostile_heads_are_errors_not_panics(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = take(&mut BytesMut::from(&bytes[..]));
        }
    }
}
