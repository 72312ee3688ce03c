//! A keep-alive HTTP/1.1 client over one connection.
//!
//! It never retries and never follows a redirect: a request is sent at most
//! once, and the caller learns whether it may have had an effect. A connection
//! found closed *before* a request is written is replaced; that is no retry.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// One connection to one server.
pub struct Client {
    address: SocketAddr,
    token: Option<String>,
    timeout: Duration,
    connection: Option<SendRequest<Full<Bytes>>>,
}

/// A complete answer.
#[derive(Clone, Debug)]
pub struct Reply {
    /// HTTP status.
    pub status: u16,
    /// The whole body.
    pub body: Bytes,
}

impl Reply {
    /// Whether Holdfast promises that the request has had no effect.
    pub fn is_refusal(&self) -> bool {
        matches!(self.status, 300..500 | 503 | 507) || self.says("[\"local node not active")
    }

    /// Whether the status is 2xx.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// The body as JSON; null if it is something else.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Whether the body contains `text`.
    pub fn says(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.body).contains(text)
    }

    /// Whether the server reports that nothing is stored at a valid path.
    pub fn is_absent(&self) -> bool {
        self.status == 404 && self.json()["errors"][0].is_null()
    }
}

impl std::fmt::Display for Reply {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let body = String::from_utf8_lossy(&self.body);
        write!(formatter, "status {} {:.200}", self.status, body.trim())
    }
}

/// A response whose body is still arriving. Dropping it closes the connection.
pub struct Lines {
    response: Response<Incoming>,
    buffer: Vec<u8>,
}

impl Lines {
    /// The value of a response header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// The next complete line; `None` once the body has ended or the connection has failed.
    pub async fn next(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|&byte| byte == b'\n') {
                let line = self.buffer.drain(..=end);
                return Some(String::from_utf8_lossy(line.as_slice()).into_owned());
            }
            let frame = self.response.frame().await?.ok()?;
            self.buffer.extend_from_slice(frame.data_ref()?);
        }
    }
}

/// No answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No byte of the request reached the server: it had no effect.
    NotSent(String),
    /// The request was (perhaps partly) sent: it may take effect, now or later.
    Unknown(String),
}

impl Client {
    /// A client of the server at `address`; connects with its first request.
    pub fn new(address: SocketAddr, token: Option<&str>, timeout: Duration) -> Client {
        Client {
            address,
            token: token.map(str::to_owned),
            timeout,
            connection: None,
        }
    }

    /// Where requests go.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends one request and reads the whole answer, within the time limit.
    ///
    /// # Errors
    /// [`Failure::NotSent`] when provably nothing was sent, else
    /// [`Failure::Unknown`]; either way the connection is dropped.
    pub async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<Reply, Failure> {
        let request = self.request(method, path, body);
        self.exchange(request, self.timeout).await
    }

    /// As [`Client::send`], with the caller's headers and time limit.
    pub async fn exchange(
        &mut self,
        request: Request<Full<Bytes>>,
        limit: Duration,
    ) -> Result<Reply, Failure> {
        self.timeout = limit;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        // An answer may be complete before its connection is free again.
        if connection.ready().await.is_err() {
            connection = self.connect().await?;
        }
        let exchange = async {
            let response = connection
                .try_send_request(request)
                .await
                .map_err(|mut error| {
                    let never_written = error.take_message().is_some();
                    let reason = format!("{}: {}", self.address, error.error());
                    if never_written {
                        Failure::NotSent(reason)
                    } else {
                        Failure::Unknown(reason)
                    }
                })?;
            let status = response.status().as_u16();
            let body = response.into_body().collect().await;
            let body =
                body.map_err(|error| Failure::Unknown(format!("{}: {error}", self.address)))?;
            Ok(Reply {
                status,
                body: body.to_bytes(),
            })
        };
        let reply = timeout(self.timeout, exchange)
            .await
            .unwrap_or_else(|_| Err(Failure::Unknown(self.timed_out("answer"))))?;
        self.connection = Some(connection);
        Ok(reply)
    }

    /// Sends a GET on a new connection. Returns the body as lines, or the server's refusal.
    pub async fn stream(&self, path: &str) -> anyhow::Result<Result<Lines, Reply>> {
        let open = async {
            let request = self.request(Method::GET, path, None);
            let response = self.connect().await?.send_request(request).await?;
            let (status, buffer) = (response.status().as_u16(), Vec::new());
            if status == 200 {
                return Ok(Ok(Lines { response, buffer }));
            }
            let body = response.into_body().collect().await?.to_bytes();
            Ok(Err(Reply { status, body }))
        };
        timeout(self.timeout, open).await?
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, Failure> {
        let connect = async {
            let stream = TcpStream::connect(self.address)
                .await
                .map_err(|error| Failure::NotSent(format!("connect {}: {error}", self.address)))?;
            // Small requests and answers: never wait for a fuller packet.
            stream
                .set_nodelay(true)
                .map_err(|error| Failure::NotSent(format!("{}: {error}", self.address)))?;
            let (sender, connection) = http1::handshake(TokioIo::new(stream))
                .await
                .map_err(|error| Failure::NotSent(format!("{}: {error}", self.address)))?;
            // Ends by itself when the sender is dropped or the server closes;
            // errors reach the caller through the request they belong to.
            tokio::spawn(connection);
            Ok(sender)
        };
        timeout(self.timeout, connect)
            .await
            .unwrap_or_else(|_| Err(Failure::NotSent(self.timed_out("connection"))))
    }

    fn request(&self, method: Method, path: &str, body: Option<Bytes>) -> Request<Full<Bytes>> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, self.address.to_string());
        if let Some(token) = &self.token {
            request = request.header("X-Vault-Token", token);
        }
        request
            .body(Full::new(body.unwrap_or_default()))
            .expect("paths and tokens of the harness are valid in HTTP")
    }

    fn timed_out(&self, what: &str) -> String {
        format!("{}: no {what} within {:?}", self.address, self.timeout)
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Failure::NotSent(reason) => write!(formatter, "not sent: {reason}"),
            Failure::Unknown(reason) => write!(formatter, "fate unknown: {reason}"),
        }
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(300);

    async fn listener() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    #[tokio::test]
    async fn refused_connection_is_not_sent() {
        let (listener, address) = listener().await;
        drop(listener);
        let mut client = Client::new(address, None, LIMIT);
        let failure = client.send(Method::GET, "/", None).await.unwrap_err();
        assert!(matches!(failure, Failure::NotSent(_)), "{failure}");
    }

    #[tokio::test]
    async fn silence_after_the_request_is_unknown() {
        let (listener, address) = listener().await;
        let server = tokio::spawn(async move { listener.accept().await.unwrap() });
        let mut client = Client::new(address, None, LIMIT);
        let failure = client.send(Method::PUT, "/", None).await.unwrap_err();
        assert!(matches!(failure, Failure::Unknown(_)), "{failure}");
        drop(server.await.unwrap());
    }

    #[tokio::test]
    async fn reset_after_the_request_is_unknown_and_sent_once() {
        let (listener, address) = listener().await;
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut received = vec![0; 4096];
            let count = stream.read(&mut received).await.unwrap();
            drop(stream);
            // A silent retry would arrive here as a second connection.
            let second = timeout(LIMIT, listener.accept()).await.is_ok();
            (count, second)
        });
        let mut client = Client::new(address, None, LIMIT);
        let failure = client.send(Method::PUT, "/", None).await.unwrap_err();
        assert!(matches!(failure, Failure::Unknown(_)), "{failure}");
        let (count, second) = server.await.unwrap();
        assert!(count > 0);
        assert!(!second, "the request was sent twice");
    }

    #[tokio::test]
    async fn connection_is_kept_alive() {
        let (listener, address) = listener().await;
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut received = vec![0; 4096];
            while stream.read(&mut received).await.unwrap() > 0 {
                let answer = b"HTTP/1.1 204 No Content\r\n\r\n";
                stream.write_all(answer).await.unwrap();
            }
        });
        let mut client = Client::new(address, Some("t"), LIMIT);
        for _ in 0..3 {
            let reply = client.send(Method::GET, "/v1/x", None).await.unwrap();
            assert_eq!(reply.status, 204);
        }
    }
}
