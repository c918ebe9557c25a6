//! HTTP client for the operator API that classifies the outcome of each request.

use std::time::Duration;

use mesarch_client::{Access, MachineRole};
use mesarch_testkit::{RawHttp, raw_http::Head};
use serde_json::Value;
use tokio::time::timeout;

/// Maximum time for a request, including redirects. After that, its outcome is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of redirects before the request counts as not done.
const REDIRECTS_MAX: usize = 3;

/// Outcome of a request. The README defines what each outcome proves.
#[derive(Debug)]
pub(crate) enum Answer {
    /// The request was done.
    Done(Done),
    /// The request was not done and never will be.
    Not,
    /// The request may have been done, or may still be done later.
    Unknown,
}

/// A successful answer.
#[derive(Debug)]
pub(crate) struct Done {
    /// The JSON body; null if there is none.
    pub(crate) value: Value,
    /// Log index up to which a stale answer is complete.
    pub(crate) index: Option<u64>,
    /// The master that answered, as `host:port`.
    pub(crate) by: String,
}

/// Sends a call of the operator API to one master and follows redirects.
pub(crate) async fn post(access: &Access, master: &str, query: &str, call: &Value) -> Answer {
    let body = call.to_string();
    let mut sent = false;
    let result = timeout(REQUEST_TIMEOUT, send(access, master, query, body.as_bytes(), &mut sent)).await;
    match result {
        Ok(Ok(answer)) => answer,
        _ if sent => Answer::Unknown,
        _ => Answer::Not,
    }
}

/// Sends the request. `sent` is true while a master may have received a request that it has not answered.
async fn send(
    access: &Access,
    master: &str,
    query: &str,
    body: &[u8],
    sent: &mut bool,
) -> anyhow::Result<Answer> {
    let mut address = master.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        let mut connection = connect(access, &address).await?;
        *sent = true;
        let head = request(access, &mut connection, &format!("/api/v1{query}"), body).await?;

        match head.status {
            200 | 202 => {
                let has_body = head.header("content-length").is_some_and(|length| length != "0");
                let bytes = if has_body { connection.read_body(&head).await? } else { Vec::new() };
                let value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
                let index = head.header("mesarch-applied-index").and_then(|index| index.parse().ok());
                return Ok(Answer::Done(Done { value, index, by: address }));
            }
            307 => {
                *sent = false;
                let Some(next) = head.header("location").and_then(authority) else {
                    return Ok(Answer::Not);
                };
                address = next.to_owned();
            }
            400..=499 => return Ok(Answer::Not),
            // Only a 503 with this header says that nothing was done.
            503 if head.header("retry-after").is_some() => return Ok(Answer::Not),
            _ => return Ok(Answer::Unknown),
        }
    }
    Ok(Answer::Not)
}

/// Connects to a master, with TLS if `access` has it.
pub(crate) async fn connect(access: &Access, master: &str) -> anyhow::Result<RawHttp> {
    RawHttp::connect_with(&access.connector(MachineRole::Master), master).await
}

/// Posts JSON with the credential of `access`, and reads the head of the response.
pub(crate) async fn request(
    access: &Access,
    connection: &mut RawHttp,
    path: &str,
    body: &[u8],
) -> anyhow::Result<Head> {
    let credential = access.credential().map(|credential| credential.header(None));
    let credential =
        credential.map(|value| format!("Authorization: {}", String::from_utf8_lossy(value.as_bytes())));
    let mut headers = vec!["Content-Type: application/json", "Accept: application/json"];
    headers.extend(credential.as_deref());

    connection.request("POST", path, &headers, body).await
}

/// Extracts `host:port` from a Location header.
pub(crate) fn authority(location: &str) -> Option<&str> {
    let (_, rest) = location.split_once("//")?;
    rest.split(['/', '?']).next().filter(|authority| !authority.is_empty())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    /// Starts a server that answers one request with this text and closes the connection. Returns the
    /// server's address.
    async fn server(answer: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 4096];
            let _ = stream.read(&mut request).await.unwrap();
            stream.write_all(answer.as_bytes()).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn responses_map_to_outcomes() {
        let done = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nMesarch-Applied-Index: 7\r\n\r\n{}";
        for (answer, expect) in [
            (done, "Done(Done"),
            ("HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n", "Done(Done"),
            ("HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n", "Not"),
            ("HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nContent-Length: 0\r\n\r\n", "Not"),
            ("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n", "Unknown"),
            ("HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n", "Unknown"),
            ("HTTP/1.1 504 Gateway Timeout\r\nContent-Length: 0\r\n\r\n", "Unknown"),
            ("HTTP/1.1 200 OK\r\nContent-Length: 20\r\n\r\n{}", "Unknown"),
            ("", "Unknown"),
        ] {
            let address = server(answer.to_owned()).await;
            let outcome = format!("{:?}", post(&Access::default(), &address, "", &Value::Null).await);
            assert!(outcome.starts_with(expect), "{answer:?}: {outcome}");
        }
        let leader = server(done.to_owned()).await;
        let moved = format!("HTTP/1.1 307 Moved\r\nLocation: //{leader}/api/v1\r\nContent-Length: 0\r\n\r\n");
        match post(&Access::default(), &server(moved).await, "", &Value::Null).await {
            Answer::Done(done) => assert_eq!((done.index, done.by), (Some(7), leader)),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_refused_request_counts_as_not_done() {
        // Bound and not listening: connections are refused, and nobody else gets the port.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = closed.local_addr().unwrap().to_string();
        assert!(matches!(post(&Access::default(), &address, "", &Value::Null).await, Answer::Not));
        let moved = format!("HTTP/1.1 307 Moved\r\nLocation: //{address}/\r\nContent-Length: 0\r\n\r\n");
        assert!(matches!(
            post(&Access::default(), &server(moved).await, "", &Value::Null).await,
            Answer::Not
        ));
    }
}
