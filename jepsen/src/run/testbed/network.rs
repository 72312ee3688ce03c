//! A TCP proxy between the nodes that cuts, delays and resets links without root.
//!
//! Each node advertises a proxy port as its cluster address. All peers dial that one port
//! from loopback and speak TLS, so the proxy asks the kernel which process owns a connection.
//!
//! A cut link holds its bytes and delivers them when it heals, as TCP retransmission does.
//! Stale messages therefore arrive late, even after their sender has died.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;

use super::socket_owner::owner;
use crate::run::recorder::lock;

/// A direction between two endpoints: `(from, to)`.
pub type Link = (usize, usize);

/// The proxies of one testbed.
#[derive(Default)]
pub struct Network {
    shared: Arc<Shared>,
    /// Dropping an endpoint's task closes its port and connections.
    listeners: Mutex<BTreeMap<usize, JoinSet<io::Result<()>>>>,
}

/// Impairs links until it is dropped. Impairments may overlap.
pub struct Impairment<'a> {
    network: &'a Network,
    rule: Arc<Rule>,
}

struct Shared {
    rules: watch::Sender<Vec<Arc<Rule>>>,
    resets: broadcast::Sender<usize>,
    pids: Mutex<BTreeMap<usize, u32>>,
}

struct Rule {
    links: Vec<Link>,
    effect: Effect,
}

/// Of several effects on a link, the greatest applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Delay(Duration),
    /// The time that each byte takes.
    Throttle(Duration),
    Trickle(Duration),
    Cut,
}

impl Network {
    /// Opens a port that leads to `upstream`, and closes the endpoint's previous one.
    pub fn expose(&self, endpoint: usize, upstream: SocketAddr) -> io::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let (address, listener) = (listener.local_addr()?, TcpListener::from_std(listener)?);
        let mut task = JoinSet::new();
        task.spawn(Arc::clone(&self.shared).accept(listener, endpoint, upstream));
        lock(&self.listeners).insert(endpoint, task);
        Ok(address)
    }

    /// Attributes a process's connections to an endpoint.
    pub fn register(&self, endpoint: usize, pid: Option<u32>) {
        lock(&self.shared.pids).extend(pid.map(|pid| (endpoint, pid)));
    }

    /// Holds all bytes on these links.
    pub fn cut(&self, links: Vec<Link>) -> Impairment<'_> {
        self.impair(links, Effect::Cut)
    }

    /// Delays bytes on these links by one to two times `delay`.
    pub fn delay(&self, links: Vec<Link>, delay: Duration) -> Impairment<'_> {
        self.impair(links, Effect::Delay(delay))
    }

    /// Limits the bandwidth of each connection on these links.
    pub fn throttle(&self, links: Vec<Link>, bytes_per_second: u32) -> Impairment<'_> {
        self.impair(
            links,
            Effect::Throttle(Duration::from_secs(1) / bytes_per_second),
        )
    }

    /// Lets one TLS record through per `period`, as a congested link would.
    pub fn trickle(&self, links: Vec<Link>, period: Duration) -> Impairment<'_> {
        self.impair(links, Effect::Trickle(period))
    }

    /// Closes all connections from and to an endpoint, and discards held bytes.
    pub fn reset(&self, endpoint: usize) {
        // Sending fails only if there is no connection.
        let _ = self.shared.resets.send(endpoint);
    }

    fn impair(&self, links: Vec<Link>, effect: Effect) -> Impairment<'_> {
        let rule = Arc::new(Rule { links, effect });
        self.shared
            .rules
            .send_modify(|rules| rules.push(Arc::clone(&rule)));
        Impairment {
            network: self,
            rule,
        }
    }
}

impl Drop for Impairment<'_> {
    fn drop(&mut self) {
        let rules = &self.network.shared.rules;
        rules.send_modify(|rules| rules.retain(|rule| !Arc::ptr_eq(rule, &self.rule)));
    }
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            rules: watch::Sender::default(),
            resets: broadcast::Sender::new(64),
            pids: Mutex::default(),
        }
    }
}

impl Shared {
    async fn accept(
        self: Arc<Self>,
        listener: TcpListener,
        to: usize,
        upstream: SocketAddr,
    ) -> io::Result<()> {
        let mut connections = JoinSet::new();
        loop {
            let (stream, _) = listener.accept().await?;
            connections.spawn(Arc::clone(&self).relay(stream, to, upstream));
            while connections.try_join_next().is_some() {}
        }
    }

    async fn relay(
        self: Arc<Self>,
        mut near: TcpStream,
        to: usize,
        upstream: SocketAddr,
    ) -> io::Result<()> {
        let mut far = TcpStream::connect(upstream).await?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        let ports = (near.peer_addr()?.port(), near.local_addr()?.port());
        let pids = lock(&self.pids).clone();
        // `/proc` may skip a socket while others come and go.
        let find = move || (0..3).find_map(|_| owner(ports, &pids));
        let from = tokio::task::spawn_blocking(find)
            .await?
            .ok_or(io::ErrorKind::NotFound)?;

        let mut resets = self.resets.subscribe();
        let reset = async { while resets.recv().await.is_ok_and(|it| it != from && it != to) {} };
        let ((near_in, near_out), (far_in, far_out)) = (near.split(), far.split());
        let outbound = self.pump(near_in, far_out, (from, to));
        let inbound = self.pump(far_in, near_out, (to, from));
        tokio::select! {
            biased;
            () = reset => Ok(()),
            ended = futures_util::future::try_join(outbound, inbound) => ended.map(drop),
        }
    }

    async fn pump(
        &self,
        mut input: ReadHalf<'_>,
        mut output: WriteHalf<'_>,
        link: Link,
    ) -> io::Result<()> {
        let mut rules = self.rules.subscribe();
        let mut buffer = vec![0; 64 << 10];
        loop {
            let count = input.read(&mut buffer).await.unwrap_or(0);
            if count == 0 {
                // The end of a stream travels over the link too.
                passage(&mut rules, link).await;
                return output.shutdown().await;
            }
            let mut rest = &buffer[..count];
            while !rest.is_empty() {
                let length = match (passage(&mut rules, link).await, rest) {
                    // A record's five-byte header ends with the length of its body.
                    (Some(Effect::Trickle(_)), &[_, _, _, high, low, ..]) => rest
                        .len()
                        .min(5 + usize::from(u16::from_be_bytes([high, low]))),
                    (Some(Effect::Throttle(each)), _) => {
                        let length = rest.len().min(4096);
                        tokio::time::sleep(each * length as u32).await;
                        length
                    }
                    _ => rest.len(),
                };
                output.write_all(&rest[..length]).await?;
                rest = &rest[length..];
            }
        }
    }
}

/// Waits until the link lets something through, and returns the effect on it then.
async fn passage(rules: &mut watch::Receiver<Vec<Arc<Rule>>>, link: Link) -> Option<Effect> {
    let effect = |rules: &[Arc<Rule>]| {
        let matching = rules.iter().filter(|rule| rule.links.contains(&link));
        matching.map(|rule| rule.effect).max()
    };
    let current = effect(&rules.borrow())?;
    if let Effect::Delay(pause) | Effect::Trickle(pause) = current {
        tokio::time::sleep(pause).await;
    }
    effect(
        &rules
            .wait_for(|rules| effect(rules) != Some(Effect::Cut))
            .await
            .ok()?,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cut_holds_one_direction_until_every_impairment_ends() {
        let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let network = Network::default();
        network.register(0, Some(std::process::id()));
        let address = network.expose(1, upstream.local_addr().unwrap()).unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (mut server, _) = upstream.accept().await.unwrap();

        let cut = network.cut(vec![(0, 1)]);
        drop(network.cut(vec![(0, 1)]));
        client.write_u8(1).await.unwrap();
        server.write_u8(2).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 2);
        let early = tokio::time::timeout(Duration::from_millis(100), server.read_u8());
        assert!(early.await.is_err());
        drop(cut);
        assert_eq!(server.read_u8().await.unwrap(), 1);

        network.reset(0);
        assert!(server.read_u8().await.is_err());
    }
}
