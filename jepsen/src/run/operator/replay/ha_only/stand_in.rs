//! A stand-in for PostgreSQL servers, whose state the driver can change between any two statements.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::sleep;

use super::statements::{Transaction, needs_fence};
use super::wire::{Reply, Wire};
use crate::process::free_address;

/// Values by their path and key.
pub type Table = BTreeMap<String, Bytes>;

#[derive(Clone)]
pub struct Database {
    /// The system identifier, which is empty if the role may not read it, the timeline and the name.
    pub identity: [String; 3],
    pub has_replica: bool,
    /// Every state of the table that a replica or a backup may have. The last is the present one.
    pub versions: Vec<Rc<Table>>,
    /// The session that has locked the fence.
    pub locked_by: Option<u32>,
    pub write_count: usize,
}

impl Database {
    pub fn table(&self) -> Rc<Table> {
        self.versions.last().cloned().unwrap_or_default()
    }

    pub fn write(&mut self, change: impl FnOnce(&mut Table)) {
        let mut table = Table::clone(&self.table());
        change(&mut table);
        self.versions.push(Rc::new(table));
        self.write_count += 1;
    }
}

struct Session {
    /// The node, and the position of the host in its URL.
    route: (usize, usize),
    database: usize,
    task: AbortHandle,
}

type Fault = Box<dyn FnOnce(&mut StandIn)>;

pub struct StandIn {
    pub databases: Vec<Database>,
    /// For each node and each host in its URL, the database that responds there.
    pub routes: Vec<Vec<Option<usize>>>,
    /// The database that took the last write.
    pub in_use: usize,
    /// A statement that the stand-in could not execute.
    pub failure: Option<anyhow::Error>,
    /// Happens when this many more statements have begun or ended.
    pub fuse: Option<(u32, Fault)>,
    sessions: BTreeMap<u32, Session>,
    session_count: u32,
    rng: Rng,
}

pub type Shared = Rc<RefCell<StandIn>>;

impl StandIn {
    pub fn new(first: Database, rng: Rng) -> Shared {
        Rc::new(RefCell::new(Self {
            databases: vec![first],
            routes: Vec::new(),
            in_use: 0,
            failure: None,
            fuse: None,
            sessions: BTreeMap::new(),
            session_count: 0,
            rng,
        }))
    }

    /// Closes the sessions whose address no longer leads to their database.
    pub fn close_rerouted(&mut self) {
        let is_rerouted = |it: &Session| self.routes[it.route.0][it.route.1] != Some(it.database);
        let rerouted = self.sessions.iter().filter(|(_, it)| is_rerouted(it));
        for id in Vec::from_iter(rerouted.map(|(id, _)| *id)) {
            self.close(id);
        }
    }

    /// Ends the session that has locked the fence of `database`.
    pub fn unlock(&mut self, database: usize) {
        if let Some(id) = self.databases[database].locked_by {
            self.close(id);
        }
    }

    fn close(&mut self, id: u32) {
        if let Some(session) = self.sessions.remove(&id) {
            session.task.abort();
            self.databases[session.database]
                .locked_by
                .take_if(|it| *it == id);
        }
    }

    /// Returns whether the session is still open.
    fn burn_fuse(&mut self, id: u32) -> bool {
        match self.fuse.take() {
            Some((0, fault)) => fault(self),
            fuse => self.fuse = fuse.map(|(left, fault)| (left - 1, fault)),
        }
        self.sessions.contains_key(&id)
    }
}

/// Listens for one more node on an address for each of `hosts`, and returns its `connection_url`.
pub async fn listen(shared: &Shared, hosts: usize) -> anyhow::Result<String> {
    let (node, mut addresses) = (shared.borrow().routes.len(), Vec::new());
    let routes = (0..hosts).map(|host| (host == 0).then_some(0));
    shared.borrow_mut().routes.push(routes.collect());
    for host in 0..hosts {
        let address = free_address()?;
        addresses.push(address.to_string());
        spawn_local(accept(
            Rc::clone(shared),
            TcpListener::bind(address).await?,
            (node, host),
        ));
    }
    Ok(format!(
        "postgres://app@{}/vault?sslmode=disable",
        addresses.join(",")
    ))
}

async fn accept(shared: Shared, listener: TcpListener, route: (usize, usize)) {
    while let Ok((stream, _)) = listener.accept().await {
        let mut it = shared.borrow_mut();
        let Some(database) = it.routes[route.0][route.1] else {
            continue;
        };
        it.session_count += 1;
        let (id, shared) = (it.session_count, Rc::clone(&shared));
        let task = spawn_local(async move {
            // The client may go away at any time.
            let _ = serve(&shared, (id, database), stream).await;
            shared.borrow_mut().close(id);
        });
        let task = task.abort_handle();
        it.sessions.insert(
            id,
            Session {
                route,
                database,
                task,
            },
        );
    }
}

async fn serve(shared: &Shared, (id, at): (u32, usize), stream: TcpStream) -> anyhow::Result<()> {
    let (mut wire, mut transaction) = (Wire::accept(stream).await?, Transaction::default());
    loop {
        let statement = wire.receive().await?;
        let latency = Duration::from_micros(shared.borrow_mut().rng.u64(..2000));
        sleep(latency).await;
        let is_locked = || {
            shared.borrow().databases[at]
                .locked_by
                .is_some_and(|it| it != id)
        };
        while needs_fence(&statement.sql) && is_locked() {
            sleep(Duration::from_millis(10)).await;
        }
        let reply = {
            let it = &mut *shared.borrow_mut();
            anyhow::ensure!(it.burn_fuse(id));
            let write_count = it.databases[at].write_count;
            let reply = match statement.sql.contains("pg_terminate_backend") {
                true => {
                    it.unlock(at);
                    Ok(Reply::Rows(Vec::new(), Vec::new()))
                }
                false => transaction.execute(id, &mut it.databases[at], &statement),
            };
            if write_count != it.databases[at].write_count {
                it.in_use = at;
            }
            anyhow::ensure!(it.burn_fuse(id));
            reply.unwrap_or_else(|error| {
                it.failure = Some(error);
                Reply::Denied
            })
        };
        wire.send(&statement, reply).await?;
    }
}
