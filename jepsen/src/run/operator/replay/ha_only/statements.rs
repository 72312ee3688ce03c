//! Recognizes the statements of `storage "postgresql"`, and does what PostgreSQL would.

use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::{Context, bail};
use bytes::Bytes;

use super::stand_in::{Database, Table};
use super::wire::{BOOL, BYTEA, INT8, Reply, Row, Statement, TEXT, array};

const FENCE: &str = "/core/raft/fence";
const KEYRING: &str = "/core/keyring";
const SEAL_CONFIG: &str = "/core/seal-config";

/// The open transaction of one connection.
#[derive(Default)]
pub struct Transaction {
    /// What a transaction at the level REPEATABLE READ sees.
    snapshot: Option<Rc<Table>>,
    /// The fence that its commit will store.
    fence: Option<Bytes>,
}

/// Whether the statement waits for a session that has locked the fence.
pub fn needs_fence(sql: &str) -> bool {
    sql.contains("UPDATE ") || sql.ends_with("FOR UPDATE") || sql.starts_with("INSERT")
}

impl Transaction {
    pub fn execute(
        &mut self,
        session: u32,
        database: &mut Database,
        statement: &Statement,
    ) -> anyhow::Result<Reply> {
        let sql = statement.sql.as_str();
        let table = self.snapshot.clone().unwrap_or_else(|| database.table());
        if sql.contains("pg_control_system") && database.identity[0].is_empty() {
            return Ok(Reply::Denied);
        }
        Ok(match sql {
            "COMMIT" | "ROLLBACK" => {
                if let Some(fence) = std::mem::take(self).fence.filter(|_| sql == "COMMIT") {
                    database.write(|table| drop(table.insert(FENCE.to_owned(), fence)));
                }
                database.locked_by.take_if(|it| *it == session);
                has_row(false)
            }
            _ if sql.starts_with("BEGIN") && sql.contains("pg_backend_pid") => {
                one_row([(TEXT, Some(session.to_string().into()))])
            }
            _ if sql.starts_with("BEGIN") => {
                self.snapshot = sql.contains("REPEATABLE READ").then(|| Rc::clone(&table));
                let digits = |it: &Bytes| {
                    it.iter()
                        .flat_map(|it| format!("{it:02x}").into_bytes())
                        .collect()
                };
                let values = [FENCE, SEAL_CONFIG].map(|key| table.get(key).map(digits));
                let identity = database.identity.clone().map(|it| Some(it.into()));
                let identity = identity
                    .into_iter()
                    .filter(|_| sql.contains("current_database"));
                one_row(values.into_iter().chain(identity).map(|it| (TEXT, it)))
            }
            _ if sql.ends_with("FOR UPDATE") => {
                database.locked_by = table.contains_key(FENCE).then_some(session);
                value_rows(table.get(FENCE))
            }
            _ if sql.starts_with("UPDATE") || sql.starts_with("INSERT") => {
                let is_taken = sql.starts_with("INSERT") && table.contains_key(FENCE);
                if !is_taken {
                    self.fence = statement.parameters.first().cloned();
                    database.locked_by = Some(session);
                }
                has_row(!is_taken)
            }
            _ if sql.contains("AS (UPDATE") => has_row(step(database, statement)?),
            _ => query(database, &table, statement)?,
        })
    }
}

fn step(database: &mut Database, statement: &Statement) -> anyhow::Result<bool> {
    let [
        expected,
        next,
        gone_paths,
        gone_keys,
        _,
        paths,
        keys,
        values,
    ] = &statement.parameters[..]
    else {
        bail!("a step has eight parameters");
    };
    if database.table().get(FENCE) != Some(expected) || !meets_condition(database, &statement.sql) {
        return Ok(false);
    }
    let (gone, put, values) = (
        places(gone_paths, gone_keys)?,
        places(paths, keys)?,
        array(values.clone())?,
    );
    database.write(|table| {
        table.retain(|place, _| !gone.contains(place));
        table.extend(put.into_iter().zip(values));
        table.insert(FENCE.to_owned(), next.clone());
    });
    Ok(true)
}

fn query(database: &Database, table: &Table, statement: &Statement) -> anyhow::Result<Reply> {
    let sql = statement.sql.as_str();
    let flag = |value: bool| (BOOL, Some(vec![value.into()]));
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    Ok(match &statement.parameters[..] {
        [paths, keys] if sql.contains("ORDINALITY") => {
            let found = |(position, place): (i64, String)| {
                Some(vec![
                    Some(position.to_be_bytes().into()),
                    Some(table.get(&place)?.to_vec()),
                ])
            };
            let rows = (1..).zip(places(paths, keys)?).filter_map(found);
            Reply::Rows(vec![INT8, BYTEA], rows.collect())
        }
        [path, key] if sql.starts_with("SELECT value") => {
            value_rows(table.get(&(text(path) + &text(key))))
        }
        // The client applies the bound and the limit again.
        [folder, _, _] if sql.starts_with("WITH RECURSIVE") => {
            let folder = text(folder);
            let below = table.keys().filter_map(|it| it.strip_prefix(&folder));
            let names = BTreeSet::from_iter(below.filter_map(|it| it.split_inclusive('/').next()));
            Reply::Rows(
                vec![TEXT],
                names.into_iter().map(|it| vec![Some(it.into())]).collect(),
            )
        }
        [] if sql.starts_with("CREATE")
            || sql.contains("pg_temp")
            || sql.contains("to_regclass") =>
        {
            has_row(false)
        }
        [] if sql.contains("server_version_num") => one_row([flag(true)]),
        [] if sql == "SHOW transaction_read_only" => one_row([(TEXT, Some("off".into()))]),
        [] if sql.starts_with("SELECT 1 WHERE") => has_row(meets_condition(database, sql)),
        // The survey, of which the other queries about the database need fewer columns.
        [] if [
            "current_database",
            "pg_is_in_recovery",
            "pg_stat_replication",
            "pg_control_system",
            "''::text",
        ]
        .iter()
        .any(|it| sql.contains(it)) =>
        {
            let identity = database.identity.clone().map(|it| (TEXT, Some(it.into())));
            let rest = [
                flag(database.has_replica),
                (BYTEA, table.get(FENCE).map(|it| it.to_vec())),
                flag(table.contains_key(KEYRING)),
                flag(table.contains_key(SEAL_CONFIG)),
            ];
            one_row(identity.into_iter().chain(rest))
        }
        _ => bail!("the stand-in for PostgreSQL does not know {sql:?}"),
    })
}

/// A condition compares the parts of the database's identity with literals, or is absent.
fn meets_condition(database: &Database, sql: &str) -> bool {
    let literals = sql.split(") = ").skip(1).map(|it| it.split('\'').nth(1));
    (literals.zip(&database.identity)).all(|(literal, part)| literal == Some(part))
}

fn places(paths: &Bytes, keys: &Bytes) -> anyhow::Result<Vec<String>> {
    let pairs = array(paths.clone())?.into_iter().zip(array(keys.clone())?);
    let place = |(path, key)| String::from_utf8([path, key].concat()).context("a key is no text");
    pairs.map(place).collect()
}

fn one_row(columns: impl IntoIterator<Item = (u32, Option<Vec<u8>>)>) -> Reply {
    let (types, row): (_, Row) = columns.into_iter().unzip();
    Reply::Rows(types, vec![row])
}

fn has_row(has_one: bool) -> Reply {
    Reply::Rows(Vec::new(), Vec::from_iter(has_one.then(Vec::new)))
}

fn value_rows(value: Option<&Bytes>) -> Reply {
    Reply::Rows(
        vec![BYTEA],
        Vec::from_iter(value.map(|it| vec![Some(it.to_vec())])),
    )
}
