//! Length-prefixed binary frames over plain TCP, and the encoding of everything but protobuf.

use std::io;

use bincode::config::standard;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

pub type Connection = Framed<TcpStream, LengthDelimitedCodec>;

/// Buffers both directions, so that one system call carries all frames that are ready.
pub fn framed(stream: TcpStream) -> Connection {
    stream.set_nodelay(true).expect("failed to set TCP_NODELAY");
    Framed::with_capacity(stream, LengthDelimitedCodec::new(), 1 << 20)
}

/// Serves each connection in a task. An error closes only that connection.
pub async fn accept<F>(listener: TcpListener, serve: impl Fn(Connection) -> F)
where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    loop {
        let (stream, _) = listener.accept().await.expect("failed to accept a peer");
        tokio::spawn(serve(framed(stream)));
    }
}

pub fn encode(value: &impl Serialize) -> Bytes {
    // An entry fits without a reallocation.
    let mut bytes = Vec::with_capacity(320);
    bincode::serde::encode_into_std_write(value, &mut bytes, standard()).expect("failed to encode");
    bytes.into()
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let decoded = bincode::serde::decode_from_slice(bytes, standard().with_limit::<{ 8 << 20 }>());
    Ok(decoded.map_err(io::Error::other)?.0)
}

pub fn read<T: DeserializeOwned>(mut pipe: impl io::Read) -> io::Result<T> {
    bincode::serde::decode_from_std_read(&mut pipe, standard()).map_err(io::Error::other)
}
