//! Ends a role's access in steps that commit separately: its login, its sessions, its grants, and
//! last the role itself, which PostgreSQL keeps while it owns anything.
//!
//! What the role owns is neither dropped, which would destroy data, nor reassigned, which would
//! run its functions with the new owner's rights.

use std::time::Duration;

use tokio_postgres::SimpleQueryMessage;
use zeroize::Zeroizing;

use super::{
    Driver as _, Failure, FailureKind, ONE_AT_A_TIME, Remains, Role, Session, Undropped, failure,
};

/// No account's function may shadow a built-in one. A wait for a lock ends long before PostgreSQL
/// looks for a deadlock, which it could resolve by aborting the other transaction.
const OWN_SETTINGS: &str =
    "SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL lock_timeout = '200ms'";
const GRANTS_PER_TRANSACTION: usize = 200;

/// One statement for each membership, grant and default privilege of the role `$id`.
const REVOCATIONS: &str = "
    SELECT format('REVOKE %s FROM %s %s CASCADE', roleid::regrole, member::regrole,
        CASE WHEN 160000 <= current_setting('server_version_num')::int
            THEN 'GRANTED BY ' || grantor::regrole END)
    FROM pg_auth_members WHERE member = $id
    UNION ALL
    SELECT DISTINCT format('REVOKE ALL ON %s %s FROM %s CASCADE',
        kind, (pg_identify_object(classid, objid, 0)).identity, refobjid::regrole)
    FROM pg_shdepend JOIN (VALUES
        ('pg_class', 'TABLE'), ('pg_proc', 'ROUTINE'), ('pg_namespace', 'SCHEMA'),
        ('pg_database', 'DATABASE'), ('pg_type', 'TYPE'), ('pg_language', 'LANGUAGE'),
        ('pg_largeobject', 'LARGE OBJECT'), ('pg_tablespace', 'TABLESPACE'),
        ('pg_foreign_data_wrapper', 'FOREIGN DATA WRAPPER'),
        ('pg_foreign_server', 'FOREIGN SERVER'), ('pg_parameter_acl', 'PARAMETER')
    ) kinds (catalog, kind) ON classid = to_regclass(catalog)
    WHERE refclassid = 'pg_authid'::regclass AND refobjid = $id AND deptype = 'a'
        AND dbid IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    UNION ALL
    SELECT DISTINCT format('ALTER DEFAULT PRIVILEGES FOR ROLE %s %s REVOKE ALL ON %s FROM %s CASCADE',
        defaclrole::regrole, 'IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace,
        CASE defaclobjtype WHEN 'r' THEN 'TABLES' WHEN 'S' THEN 'SEQUENCES' WHEN 'f' THEN 'FUNCTIONS'
            WHEN 'T' THEN 'TYPES' WHEN 'n' THEN 'SCHEMAS' ELSE 'LARGE OBJECTS' END,
        grantee::regrole)
    FROM pg_default_acl, aclexplode(defaclacl) WHERE grantee = $id AND defaclrole <> $id";

/// Fails if the role `$id` owns anything but settings.
const REFUSE_OWNER: &str = "DO $$ BEGIN
    PERFORM FROM pg_shdepend
    WHERE refclassid = 'pg_authid'::regclass AND refobjid = $id AND deptype = 'o'
        AND classid NOT IN ('pg_default_acl'::regclass, 'pg_user_mapping'::regclass) LIMIT 1;
    IF FOUND THEN RAISE 'the role owns objects'; END IF;
END $$";

const SESSIONS: &str = "FROM pg_stat_activity WHERE usesysid = $id AND pid <> pg_backend_pid()";

impl Role {
    fn fill(&self, query: &str) -> String {
        query.replace("$id", &format!("{}::oid", self.id))
    }
}

impl Session {
    /// Succeeds once the role has no access, even if it cannot be dropped.
    pub(super) async fn revoke_by_default(&self, role: &Role) -> Result<Remains, Failure> {
        let locked_out = self.lock_out(role).await;
        self.revoke_grants(role).await?;
        let sessions = match locked_out {
            Ok(None) => None,
            // One of its memberships may have kept this session from acting as the role.
            _ => self.lock_out(role).await?,
        };
        let dropped = self.drop_role(role, sessions.is_none()).await;
        let undropped = dropped.err().map(|refusal| Undropped {
            id: role.id,
            reason: refusal.text,
        });
        Ok(Remains {
            undropped,
            sessions,
        })
    }

    /// The statements may need the role's grants, so Holdfast revokes those only if they fail.
    pub(super) async fn revoke_with(
        &mut self,
        role: &Role,
        statements: &[Zeroizing<String>],
    ) -> Result<Remains, Failure> {
        let executed = match self.lock_out(role).await {
            Ok(sessions) => self.execute(statements).await.map(|()| sessions),
            // An administrator may have no other right than to call the statements' functions.
            Err(failure) if failure.kind == FailureKind::NoAccess => {
                self.execute(statements).await.map(|()| None)
            }
            Err(failure) => Err(failure),
        };
        if executed.is_err() && self.roll_back().await.is_ok() {
            self.revoke_grants(role).await?;
        }
        executed.map(|sessions| Remains {
            undropped: None,
            sessions,
        })
    }

    /// Ends the role's login and its sessions. Returns the server's reason if it refuses to list
    /// the sessions or to end them.
    async fn lock_out(&self, role: &Role) -> Result<Option<String>, Failure> {
        let locking = format!("ALTER ROLE {} NOLOGIN", role.quoted);
        // A session can block that by changing its own password in an open transaction.
        if role.can_log_in && self.commit(&locking).await.is_err() {
            tolerate_refusal(self.terminate(role).await)?;
            self.commit(&locking).await?;
        }
        let sessions = role.fill(&format!("SELECT 1 {SESSIONS} LIMIT 1"));
        for _ in 0..40 {
            let ended = match self.commit(&sessions).await {
                Ok(open) if open.is_empty() => return Ok(None),
                Ok(_) => self.terminate(role).await,
                Err(failure) => Err(failure),
            };
            match ended {
                Err(failure) if failure.kind == FailureKind::NoAccess => {
                    return Ok(Some(failure.text));
                }
                // Another error, such as a lock timeout, may pass, so the server retries.
                ended => ended?,
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Err(Failure {
            text: "the user's sessions do not end".to_owned(),
            kind: FailureKind::Refused,
        })
    }

    async fn terminate(&self, role: &Role) -> Result<(), Failure> {
        let signal = role.fill(&format!("SELECT pg_terminate_backend(pid) {SESSIONS}"));
        if self.commit(&signal).await.is_ok() {
            return Ok(());
        }
        // With only CREATEROLE, this session must become the role. The signals outlast the rollback.
        let name = &role.quoted;
        let as_role = format!(
            "SAVEPOINT own; GRANT {name} TO SESSION_USER; SET LOCAL ROLE {name}; {signal};
             ROLLBACK TO own"
        );
        self.commit(&as_role).await.map(drop)
    }

    /// Skips a grant whose object is locked, or that this session may not see or revoke.
    async fn revoke_grants(&self, role: &Role) -> Result<(), Failure> {
        let statements = match self.commit(&role.fill(REVOCATIONS)).await {
            Err(failure) if failure.kind == FailureKind::NoAccess => Vec::new(),
            statements => statements?,
        };
        for chunk in statements.chunks(GRANTS_PER_TRANSACTION) {
            if self.change_grants(&chunk.join("; ")).await.is_err() {
                for statement in chunk {
                    tolerate_refusal(self.change_grants(statement).await)?;
                }
            }
        }
        Ok(())
    }

    async fn drop_role(&self, role: &Role, has_no_session: bool) -> Result<(), Failure> {
        let name = &role.quoted;
        let dropping = format!("DROP ROLE IF EXISTS {name}");
        let Err(refusal) = self.commit(&dropping).await else {
            return Ok(());
        };
        if !has_no_session {
            return Err(refusal);
        }
        // Its own default privileges and its place in row policies remain. `DROP OWNED` removes
        // them, and no data if the role has none and no session in which to create any.
        let guard = role.fill(REFUSE_OWNER);
        for membership in ["", &format!("GRANT {name} TO CURRENT_USER;")] {
            let all = format!("{membership} {guard}; DROP OWNED BY {name}; {dropping}");
            if self.change_grants(&all).await.is_ok() {
                return Ok(());
            }
        }
        Err(refusal)
    }

    async fn change_grants(&self, statements: &str) -> Result<(), Failure> {
        let committed = self.commit(&format!("{ONE_AT_A_TIME}; {statements}")).await;
        committed.map(drop)
    }

    /// Runs Holdfast's own `statements` as one transaction. Returns the first column of their rows.
    async fn commit(&self, statements: &str) -> Result<Vec<String>, Failure> {
        let text = format!("{OWN_SETTINGS}; {statements}; COMMIT; {}", self.begin);
        let messages = match self.client.simple_query(&text).await {
            Ok(messages) => messages,
            Err(error) => return self.roll_back().await.and(Err(failure(error))),
        };
        let first = |message: SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => Some(row.try_get(0).ok()??.to_owned()),
            _ => None,
        };
        Ok(messages.into_iter().filter_map(first).collect())
    }

    async fn roll_back(&self) -> Result<(), Failure> {
        let text = format!("ROLLBACK; {}", self.begin);
        self.client.batch_execute(&text).await.map_err(failure)
    }
}

fn tolerate_refusal(outcome: Result<(), Failure>) -> Result<(), Failure> {
    outcome.or_else(|it| it.into_refusal().map(drop))
}
