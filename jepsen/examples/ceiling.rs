//! A hyper server that does nothing: the ceiling in `make bench`. Usage: `ceiling PORT`.

use std::convert::Infallible;
use std::error::Error;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

/// About the size of the response to a 256-byte secret.
const BODY_BYTES: usize = 430;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let port: u16 = std::env::args()
        .nth(1)
        .ok_or("usage: ceiling PORT")?
        .parse()?;
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    let service =
        service_fn(async |_| Ok::<_, Infallible>(hyper::Response::new("x".repeat(BODY_BYTES))));
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}
