//! A bank on redb, whose transfers take effect exactly once. The crate's guide shows how to run it,
//! and `cargo test --example bank` runs it in the simulator.
//!
//! The router has no authentication, so bind it to a loopback address.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;

use holdfast_node::{
    Batch, Command, Error, Node, Options, Persistent, RequestId, Sessions, SnapshotReader,
    SnapshotWriter, StateMachine, Suffrage, TlsFiles,
};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
    WriteTransaction,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const BALANCES: TableDefinition<&str, i64> = TableDefinition::new("balances");
/// The node's records: its applied index and the sessions.
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");
/// Only this account may be overdrawn, so the sum of all balances is always 0.
const MINT: &str = "mint";
const BODY_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Transfer {
    from: String,
    to: String,
    amount: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Receipt {
    /// With what the payer has left.
    Done(i64),
    InsufficientFunds,
    Invalid,
}

struct Bank {
    /// Holds the changes since the last commit.
    transaction: Option<WriteTransaction>,
    /// The state of the last commit.
    view: Arc<ReadTransaction>,
    database: Database,
}

/// Converts redb's errors, so that `work` can use `?`.
fn storage<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> io::Result<T> {
    work().map_err(io::Error::other)
}

impl Bank {
    fn open(folder: &Path) -> io::Result<Self> {
        storage(|| {
            let database = Database::create(folder.join("bank.redb"))?;
            let transaction = database.begin_write()?;
            transaction.open_table(BALANCES)?;
            transaction.open_table(RECORDS)?;
            transaction.commit()?;
            let view = Arc::new(database.begin_read()?);
            Ok(Self {
                transaction: None,
                view,
                database,
            })
        })
    }

    fn transaction(&mut self) -> Result<&mut WriteTransaction, redb::Error> {
        Ok(match &mut self.transaction {
            Some(open) => open,
            none => none.insert(self.database.begin_write()?),
        })
    }

    fn transfer(
        &mut self,
        Transfer { from, to, amount }: Transfer,
    ) -> Result<Receipt, redb::Error> {
        let mut table = self.transaction()?.open_table(BALANCES)?;
        let balance = |name: &str| table.get(name).map(|it| it.map_or(0, |it| it.value()));
        let left = balance(&from)?.checked_sub(amount.into());
        let gained = balance(&to)?.checked_add(amount.into());
        let Some((left, gained)) = left.zip(gained).filter(|_| from != to) else {
            return Ok(Receipt::Invalid);
        };
        if left < 0 && from != MINT {
            return Ok(Receipt::InsufficientFunds);
        }
        table.insert(&*from, left)?;
        table.insert(&*to, gained)?;
        Ok(Receipt::Done(left))
    }
}

fn balances(view: &ReadTransaction) -> io::Result<BTreeMap<String, i64>> {
    storage(|| {
        let table = view.open_table(BALANCES)?;
        let rows = table
            .iter()?
            .map(|row| row.map(|(k, v)| (k.value().to_owned(), v.value())));
        Ok(rows.collect::<Result<_, _>>()?)
    })
}

impl StateMachine for Bank {
    type View = Arc<ReadTransaction>;
    type Output = Receipt;
    const SESSIONS: Option<Sessions<Receipt>> = Some(Sessions::new(10_000));

    fn apply(&mut self, command: Command<'_>) -> io::Result<Receipt> {
        match serde_json::from_slice(command.bytes()) {
            Ok(transfer) => storage(|| self.transfer(transfer)),
            Err(_) => Ok(Receipt::Invalid),
        }
    }

    fn view(&self) -> Self::View {
        Arc::clone(&self.view)
    }

    /// Writes one row at a time, so the state need not fit in memory.
    fn save(view: &Self::View, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        storage(|| {
            for row in view.open_table(BALANCES)?.iter()? {
                let (name, balance) = row?;
                let row = (name.value(), balance.value());
                serde_json::to_writer(&mut *to, &row).map_err(io::Error::from)?;
            }
            Ok(())
        })
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        storage(|| {
            let mut table = self.transaction()?.open_table(BALANCES)?;
            for row in serde_json::Deserializer::from_reader(from).into_iter() {
                let (name, balance): (String, i64) = row.map_err(io::Error::from)?;
                table.insert(&*name, balance)?;
            }
            Ok(())
        })
    }
}

impl Persistent for Bank {
    fn commit(&mut self, batch: &Batch) -> io::Result<()> {
        storage(|| {
            let mut table = self.transaction()?.open_table(RECORDS)?;
            for (key, value) in &batch.records {
                match value {
                    Some(value) => table.insert(key, &**value)?,
                    None => table.remove(key)?,
                };
            }
            drop(table);
            let mut transaction = self.transaction.take().expect("it was just used");
            if !batch.must_sync {
                transaction.set_durability(Durability::None)?;
            }
            transaction.commit()?;
            self.view = Arc::new(self.database.begin_read()?);
            Ok(())
        })
    }

    fn records(&self) -> io::Result<Vec<(u64, Vec<u8>)>> {
        storage(|| {
            let table = self.view.open_table(RECORDS)?;
            let rows = table
                .iter()?
                .map(|row| row.map(|(k, v)| (k.value(), v.value().to_vec())));
            Ok(rows.collect::<Result<_, _>>()?)
        })
    }

    fn clear(&mut self) -> io::Result<()> {
        storage(|| {
            self.transaction()?.delete_table(BALANCES)?;
            self.transaction()?.open_table(BALANCES)?;
            Ok(())
        })
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, raft_address, http_address] = &arguments[..] else {
        return Err("usage: bank NAME RAFT_ADDRESS HTTP_ADDRESS".into());
    };
    let tls = TlsFiles::new("ca.pem", format!("{name}.pem"), format!("{name}.key"));
    let mut options = Options::new(name, format!("{name}.data"), raft_address, tls);
    // Far below the default, so that a short trial sees snapshots.
    options.snapshot_entries = 100;

    let listener = TcpListener::bind(http_address).await?;
    let node = Arc::new(Node::open_persistent(options, Bank::open).await?);
    loop {
        let (stream, _) = tokio::select! {
            accepted = listener.accept() => accepted?,
            error = node.failure() => return Err(error.into()),
        };
        let node = Arc::clone(&node);
        let service = service_fn(move |request| respond(Arc::clone(&node), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn respond(
    node: Arc<Node<Bank>>,
    request: Request<Incoming>,
) -> Result<Response<String>, Infallible> {
    let (status, body) = match route(&node, request).await {
        Ok(value) => (200, value),
        Err(error) => {
            let status = match error {
                Error::Refused(_) | Error::SessionExpired => 400,
                // Even after `OutcomeUnknown`, the client can safely repeat its request on any node.
                _ => 503,
            };
            (status, json!({ "error": error.to_string() }))
        }
    };
    let response = Response::builder().status(status).body(format!("{body}\n"));
    Ok(response.expect("the status is valid"))
}

async fn route(node: &Node<Bank>, request: Request<Incoming>) -> Result<Value, Error> {
    #[derive(Deserialize)]
    struct Order {
        id: RequestId,
        transfer: Transfer,
    }

    let (head, body) = request.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body = body.map_err(invalid)?.to_bytes();
    Ok(match (head.method.as_str(), head.uri.path()) {
        ("POST", "/sessions") => json!(node.open_session().await?),
        ("POST", "/transfers") => {
            let Order { id, transfer } = parse(&body)?;
            let command = serde_json::to_vec(&transfer).map_err(invalid)?;
            json!({ "receipt": node.submit_once(id, command).await?, "next": id.next() })
        }
        ("GET", "/balances") => {
            let found = balances(&*node.read().await?);
            json!(found.map_err(|error| Error::Unavailable(error.to_string()))?)
        }
        ("GET", "/status") => json!(*node.status().borrow()),
        ("POST", "/bootstrap") => node.bootstrap().await.map(|()| json!("bootstrapped"))?,
        // A join takes three steps: on the new node, on the leader, and on the new node again.
        ("GET", "/join/voter") => json!(node.join_request(Suffrage::Voter)),
        ("POST", "/members") => json!(node.admit(parse(&body)?).await?),
        ("POST", "/join") => node.join(parse(&body)?).await.map(|()| json!("joined"))?,
        _ => return Err(invalid("no such route")),
    })
}

fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Error> {
    serde_json::from_slice(body).map_err(invalid)
}

fn invalid(error: impl std::fmt::Display) -> Error {
    Error::Refused(format!("invalid request: {error}"))
}

#[cfg(test)]
mod tests {
    use holdfast_sim::{Model, Simulation};

    use super::*;

    const NAMES: [&str; 3] = [MINT, "ann", "bob"];

    /// What the clients expect.
    #[derive(Clone, Default, PartialEq, Eq, Hash)]
    struct Ledger(BTreeMap<String, i64>);

    impl Model for Ledger {
        type Input = Transfer;
        type Output = Receipt;

        fn step(&mut self, Transfer { from, to, amount }: &Transfer) -> Receipt {
            let (funds, amount) = (*self.0.get(from).unwrap_or(&0), i64::from(*amount));
            if from == to {
                return Receipt::Invalid;
            } else if funds < amount && from != MINT {
                return Receipt::InsufficientFunds;
            }
            *self.0.entry(from.clone()).or_default() -= amount;
            *self.0.entry(to.clone()).or_default() += amount;
            self.0.retain(|_, balance| *balance != 0);
            Receipt::Done(funds - amount)
        }
    }

    fn transfer(random: u64) -> Transfer {
        let [from, to] = [random % 3, random / 3 % 3].map(|it| NAMES[it as usize].to_owned());
        Transfer {
            from,
            to,
            amount: (random / 9 % 100) as u32,
        }
    }

    /// `SIM_SEEDS` sets the number of seeds.
    #[test]
    fn transfers_are_linearizable_and_make_no_money() {
        let command = |random| serde_json::to_vec(&transfer(random)).unwrap();
        // A read is like a transfer of nothing, which returns the payer's balance.
        let read = |view: &Arc<ReadTransaction>, random| {
            let Transfer { from, .. } = transfer(random);
            let balance = *balances(view).unwrap().get(&from).unwrap_or(&0);
            (
                Transfer {
                    from,
                    to: String::new(),
                    amount: 0,
                },
                Receipt::Done(balance),
            )
        };
        let seeds = std::env::var("SIM_SEEDS").map_or(3, |it| it.parse().unwrap());
        Simulation::persistent(Bank::open, command)
            .invariant(|view| match balances(view).unwrap().values().sum::<i64>() {
                0 => Ok(()),
                sum => Err(format!("the balances add up to {sum}")),
            })
            .linearizable(Ledger::default(), |it| parse(it).unwrap(), read)
            .run(0..seeds)
            .unwrap();
    }
}
