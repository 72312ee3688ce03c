//! As much of PostgreSQL's protocol as the server's client speaks.

use anyhow::{Context, bail, ensure};
use bytes::{Buf, BufMut, Bytes};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The object ids of the column types.
pub const BOOL: u32 = 16;
pub const BYTEA: u32 = 17;
pub const INT8: u32 = 20;
pub const TEXT: u32 = 25;

/// A simple query, or an extended one up to its `Sync`.
#[derive(Default)]
pub struct Statement {
    pub sql: String,
    /// In binary format.
    pub parameters: Vec<Bytes>,
    is_extended: bool,
}

pub type Row = Vec<Option<Vec<u8>>>;

pub enum Reply {
    /// The columns' types, and the rows.
    Rows(Vec<u32>, Vec<Row>),
    Denied,
}

pub struct Wire(BufReader<TcpStream>);

impl Wire {
    /// Admits any user.
    pub async fn accept(stream: TcpStream) -> anyhow::Result<Self> {
        let mut wire = Self(BufReader::new(stream));
        wire.body().await?;
        let greeting = [message(b'R', &[0; 4]), message(b'Z', b"I")];
        wire.0.write_all(&greeting.concat()).await?;
        Ok(wire)
    }

    pub async fn receive(&mut self) -> anyhow::Result<Statement> {
        let mut statement = Statement::default();
        loop {
            let (kind, mut body) = (self.0.read_u8().await?, self.body().await?);
            match kind {
                b'Q' => {
                    statement.sql = text(&mut body)?;
                    return Ok(statement);
                }
                b'P' => {
                    text(&mut body)?;
                    (statement.sql, statement.is_extended) = (text(&mut body)?, true);
                }
                b'B' => {
                    text(&mut body)?;
                    text(&mut body)?;
                    for _ in 0..body.try_get_u16()? {
                        body.try_get_u16()?;
                    }
                    for _ in 0..body.try_get_u16()? {
                        statement.parameters.push(value(&mut body)?);
                    }
                }
                b'D' | b'E' => {}
                b'S' => return Ok(statement),
                _ => bail!("the client has ended the session"),
            }
        }
    }

    pub async fn send(&mut self, statement: &Statement, reply: Reply) -> anyhow::Result<()> {
        let mut messages = Vec::new();
        match reply {
            Reply::Denied => {
                let fields = b"SERROR\0VERROR\0C42501\0Mpermission denied\0\0";
                messages.push(message(b'E', fields));
            }
            Reply::Rows(types, rows) => {
                if statement.is_extended {
                    messages.extend([
                        message(b'1', &[]),
                        message(b'2', &[]),
                        message(b't', &[0; 2]),
                    ]);
                }
                if statement.is_extended || !types.is_empty() {
                    messages.push(description(&types));
                }
                messages.extend(rows.iter().map(data_row));
                messages.push(message(b'C', b"SELECT 1\0"));
            }
        }
        messages.push(message(b'Z', b"I"));
        Ok(self.0.write_all(&messages.concat()).await?)
    }

    async fn body(&mut self) -> anyhow::Result<Bytes> {
        let length = self.0.read_u32().await? as usize;
        ensure!((4..MESSAGE_BYTES_MAX).contains(&length), "bad length");
        let mut body = vec![0; length - 4];
        self.0.read_exact(&mut body).await?;
        Ok(body.into())
    }
}

/// The elements of an array of one dimension.
pub fn array(mut bytes: Bytes) -> anyhow::Result<Vec<Bytes>> {
    let (dimensions, _flags_and_type) = (bytes.try_get_u32()?, bytes.try_get_u64()?);
    if dimensions == 0 {
        return Ok(Vec::new());
    }
    let (length, _lower_bound) = (bytes.try_get_u32()?, bytes.try_get_u32()?);
    (0..length).map(|_| value(&mut bytes)).collect()
}

fn value(bytes: &mut Bytes) -> anyhow::Result<Bytes> {
    let length = bytes.try_get_u32()? as usize;
    ensure!(length <= bytes.len(), "a value is null or truncated");
    Ok(bytes.split_to(length))
}

fn text(bytes: &mut Bytes) -> anyhow::Result<String> {
    let end = bytes.iter().position(|it| *it == 0).context("no NUL")?;
    Ok(String::from_utf8(bytes.split_to(end + 1)[..end].to_vec())?)
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind], &(body.len() as u32 + 4).to_be_bytes()[..], body].concat()
}

fn description(types: &[u32]) -> Vec<u8> {
    let mut body = (types.len() as u16).to_be_bytes().to_vec();
    for kind in types {
        // A name, no table, the type, and no size, modifier or format.
        body.put_slice(b"c\0\0\0\0\0\0\0");
        body.put_u32(*kind);
        body.put_u64(0);
    }
    message(b'T', &body)
}

fn data_row(row: &Row) -> Vec<u8> {
    let mut body = (row.len() as u16).to_be_bytes().to_vec();
    for value in row {
        body.put_i32(value.as_ref().map_or(-1, |it| it.len() as i32));
        body.put_slice(value.as_deref().unwrap_or_default());
    }
    message(b'D', &body)
}
