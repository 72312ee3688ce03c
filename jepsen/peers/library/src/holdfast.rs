//! Holdfast's node with its default options.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use anyhow::Result;
use holdfast_node::{
    Command, Node, Options, SnapshotReader, SnapshotWriter, StateMachine, Suffrage, TlsFiles,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::replica::{LEADER, NODES, Replica, Site, until};
use crate::wire::{self, TLS_FILES};

pub struct Holdfast(Node<Counter>);

impl Replica for Holdfast {
    async fn start(site: &Site) -> Result<Self> {
        // The node binds the port itself.
        let address = site.listen().await?.0.local_addr()?.to_string();
        let [ca, certificate, key] = TLS_FILES.map(|name| site.directory.join(name));
        let (id, tls) = (site.id, TlsFiles::new(ca, certificate, key));
        let options = Options::new(&format!("n{id}"), site.path("node", id), &address, tls);
        let node = Node::open(options, || Counter(0)).await?;
        if id == LEADER {
            node.bootstrap().await?;
            for &joiner in &NODES[1..] {
                let grant = node.admit(site.receive("request", joiner).await?).await?;
                site.publish("grant", joiner, &grant)?;
            }
        } else {
            site.publish("request", id, &node.join_request(Suffrage::Voter))?;
            node.join(site.receive("grant", id).await?).await?;
        }
        let voters = || {
            node.members()
                .into_iter()
                .filter(|it| it.suffrage == Suffrage::Voter)
        };
        until(|| voters().count() == NODES.len()).await;
        Ok(Self(node))
    }

    async fn propose(&self, command: &[u8]) -> Result<()> {
        Ok(self.0.propose(command).await?)
    }

    fn count(&self) -> u64 {
        *self.0.read_stale()
    }
}

pub fn write_tls_files(directory: &Path) -> Result<()> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "CA");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    let key = KeyPair::generate()?;
    let certificate = CertificateParams::new(["127.0.0.1".into()])?.signed_by(&key, &ca)?;
    let contents = [ca.pem(), certificate.pem(), key.serialize_pem()];
    for (name, pem) in TLS_FILES.iter().zip(contents) {
        fs::write(directory.join(name), pem)?;
    }
    Ok(())
}

struct Counter(u64);

impl StateMachine for Counter {
    type View = u64;
    type Output = ();

    fn apply(&mut self, _: Command<'_>) -> io::Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn view(&self) -> u64 {
        self.0
    }

    fn save(view: &u64, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        to.write_all(&wire::encode(view))
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        wire::read(from).map(|count| self.0 = count)
    }
}
